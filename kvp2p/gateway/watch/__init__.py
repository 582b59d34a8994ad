"""Tells clients when keys change, through `?watch` streams and `KV-Wait`. See ../WATCH.md."""
