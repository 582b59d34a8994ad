"""The store of a node: an LMDB file, its encryption, and its readers. See DESIGN.md."""
