"""The processes of a node: supervisor, node, gateways and api. See DESIGN.md."""
