"""The command line `kvp2p`.

`main.py` finds a command in `command_table.py`, and runs it. `failures.py` has the exit codes.

    commands/  one function for each command; no module imports these
    options/   the arguments and options that several commands share
    admin/     what the commands for operators share: members, grants, object stores
    bulk/      the work of `import`, `export` and `undo`
    delivery/  the work of `sync`, `run` and `rollout`
    workers/   the work of `dev` and `worker`
    deploy/    the files that `deploy` prints
"""
