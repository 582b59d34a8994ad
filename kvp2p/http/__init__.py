"""The two HTTP servers of a node, gateway and api, and the rules that they share."""
