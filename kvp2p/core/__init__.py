"""The protocols as pure state machines: no I/O, clocks, threads or randomness. See DESIGN.md."""
