"""`scripts/docs_tables`: makes the tables of the documents from the rows of the tests."""
