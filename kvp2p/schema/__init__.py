"""What the HTTP API sends and receives: its types, its error codes and the table of its routes."""
