"""Watches and waiting reads: clients that are told when keys change. See ../WATCH.md."""
