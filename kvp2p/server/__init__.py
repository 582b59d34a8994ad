"""The processes of a node: supervisor, node, publisher, archiver and bucket. See DESIGN.md.

The gateways and the api process are in `kvp2p/http/`. `offline/` has the work that commands do
directly on a data directory.
"""
