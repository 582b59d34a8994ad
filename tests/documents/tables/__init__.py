"""`scripts/docs_tables`: makes the tables of the documents from the code and from test cases."""
