"""What every process of a node uses: settings, logs, IPC, tokens, audit, cache and objects."""
