"""The command line `kvp2p`. It reads options, calls the client or a tool, and prints.

A command is a function: its signature declares the options, and its docstring is the help page.
`main.py` finds it in `command_table.py`, and `parameters.py` describes it to click. The work of
`import`, `sync`, `rollout` and `worker` is in `tools/`, and so are the exit codes (`failures.py`).

    commands/  one function for each command; no module imports these
    options/   the arguments and options that several commands share
    admin/     what the commands for operators share: members, grants, object stores, backups
    deploy/    the files that `deploy` prints
"""
