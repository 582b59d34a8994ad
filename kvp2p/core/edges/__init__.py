"""The mesh of edges as pure machines: the edge, and the publisher that feeds it at a member."""
