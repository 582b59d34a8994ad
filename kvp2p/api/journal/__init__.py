"""The journal of a node: list the rows that it lost with an epoch, and write them again."""
