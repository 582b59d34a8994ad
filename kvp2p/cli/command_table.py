"""The list of all commands, grouped by task and in the order of the help page.

Decides: the name of each command, whether it only reads, and whether it needs the extra `server`.
A command is named by text, so that only the module of the chosen one is imported.
The first sentence of a help text is its summary in a list of commands. On the first help page, it
must fit into one line.
"""

from typing import Final, NamedTuple


class ListedCommand(NamedTuple):
    """A command. `function` is "module.name" in `commands/`, and its docstring is the help.

    With `takes_program`, the words after `--` are another program with its arguments.
    """

    function: str
    only_reads: bool = False
    needs_server: bool = False
    takes_program: bool = False


class ListedGroup(NamedTuple):
    """Commands below one name."""

    help: str
    commands: dict[str, ListedCommand | ListedGroup]


# A newcomer's tasks come first. docs/reference/command-line.md has the same headings.
COMMANDS_BY_TASK: Final[dict[str, dict[str, ListedCommand | ListedGroup]]] = {
    "Get started": {
        "init": ListedCommand("local_node.init", needs_server=True),
        "serve": ListedCommand("local_node.serve", only_reads=True, needs_server=True),
        "local": ListedGroup(
            "Run a cluster on this machine, to try kvp2p or to test faults.",
            {
                name.replace("_", "-"): ListedCommand(
                    f"local_cluster.{name}", only_reads=name == "status", needs_server=True
                )
                for name in (
                    *("start", "status", "stop", "add_member", "add_edge", "wait_until_current"),
                    *("restart", "kill", "pause", "partition", "delay", "throttle", "shift_clock"),
                    *("fill_disk", "heal"),
                )
            },
        ),
        "config": ListedCommand("local_node.config", only_reads=True, needs_server=True),
        "deploy": ListedCommand("local_node.deploy", only_reads=True),
        "completion": ListedCommand("completion.completion", only_reads=True),
    },
    "Keys and values": {
        "namespace": ListedGroup(
            "Create and manage namespaces, which hold the keys.",
            {
                "create": ListedCommand("namespaces.create"),
                "list": ListedCommand("namespaces.list_namespaces", only_reads=True),
                "rename": ListedCommand("namespaces.rename"),
                "set-storage": ListedCommand("namespaces.set_storage"),
                "set-flags": ListedCommand("namespaces.set_flags"),
                "quota": ListedCommand("namespaces.namespace_quota"),
                "delete": ListedCommand("namespaces.delete"),
                "undelete": ListedCommand("namespaces.undelete"),
                "keep-deleted": ListedCommand("namespaces.keep_deleted"),
            },
        ),
        "get": ListedCommand("keys.get", only_reads=True),
        "put": ListedCommand("keys.put"),
        "delete": ListedCommand("keys.delete"),
        "list": ListedCommand("keys.list_keys", only_reads=True),
        "import": ListedCommand("import_keys.import_keys"),
        "export": ListedCommand("export.export", only_reads=True),
    },
    "Changes": {
        "watch": ListedCommand("watch.watch", only_reads=True),
        "wait": ListedCommand("wait.wait", only_reads=True),
    },
    "Old versions": {
        "history": ListedCommand("history.history", only_reads=True),
        "restore-key": ListedCommand("history.restore_key"),
        "undo": ListedCommand("undo.undo"),
    },
    "Files, variables and rollouts": {
        "sync": ListedCommand("sync.sync", only_reads=True),
        "run": ListedCommand("run.run", only_reads=True, takes_program=True),
        "rollout": ListedCommand("rollout.rollout"),
    },
    "Workers applications": {
        "dev": ListedCommand("dev.dev"),
        "worker": ListedGroup(
            "Build a Workers application, and serve it on your machines.",
            {
                "build": ListedCommand("worker.build", only_reads=True),
                "serve": ListedCommand("worker.serve", only_reads=True),
            },
        ),
    },
    "Tokens and accounts": {
        "token": ListedGroup(
            "Create, list and revoke tokens, and add rights to them.",
            {
                "create": ListedCommand("tokens.create"),
                "grant": ListedCommand("tokens.grant"),
                "list": ListedCommand("tokens.list_tokens", only_reads=True),
                "revoke": ListedCommand("tokens.revoke"),
                "recover": ListedCommand("tokens.recover", needs_server=True),
                "url": ListedCommand("tokens.url_token", only_reads=True),
                "print": ListedCommand("login.print_token", only_reads=True),
            },
        ),
        "login": ListedCommand("login.login"),
        "logout": ListedCommand("login.logout"),
        "trust": ListedGroup(
            "Let people, jobs and pods sign in by OpenID Connect. They need no lasting secrets.",
            {
                "add": ListedCommand("trust.add"),
                "list": ListedCommand("trust.list_rules", only_reads=True),
                "set-keys": ListedCommand("trust.set_keys"),
                "sign-out": ListedCommand("trust.sign_out"),
                "remove": ListedCommand("trust.remove"),
            },
        ),
        "access": ListedCommand("access.access", only_reads=True),
        "account": ListedGroup(
            "Create and list accounts, and set their quotas.",
            {
                "create": ListedCommand("namespaces.create_account"),
                "list": ListedCommand("namespaces.list_accounts", only_reads=True),
                "quota": ListedCommand("namespaces.change_quota"),
            },
        ),
    },
    "The cluster": {
        "status": ListedCommand("cluster.status", only_reads=True),
        "leader": ListedGroup(
            "Move the leadership, choose voters, recover from lost members.",
            {
                "move": ListedCommand("leader.move"),
                "force": ListedCommand("leader.force"),
                "rejoin": ListedCommand("leader.rejoin"),
                "journal": ListedCommand("journal.journal"),
                "voters": ListedCommand("leader.voters"),
                "acknowledge": ListedCommand("leader.acknowledge"),
            },
        ),
        "member": ListedGroup(
            "List and remove the members of the cluster.",
            {
                "list": ListedCommand("cluster.list_members", only_reads=True),
                "remove": ListedCommand("cluster.remove_member"),
            },
        ),
        "join-token": ListedGroup(
            "Let new machines join the cluster.",
            {
                "create": ListedCommand("cluster.create_join_token"),
                "list": ListedCommand("cluster.list_join_tokens", only_reads=True),
                "revoke": ListedCommand("cluster.revoke_join_token"),
            },
        ),
        "cluster": ListedGroup(
            "Complete an upgrade; manage certificates and idempotency keys.",
            {
                "finalize": ListedCommand("cluster.finalize"),
                "ca": ListedCommand("cluster.show_authority", only_reads=True),
                "rotate-ca": ListedCommand("cluster.rotate_authority"),
                "idempotency": ListedCommand("cluster.idempotency"),
            },
        ),
    },
    "Edges": {
        "edge": ListedGroup(
            "Manage edges: nodes that hold only some namespaces.",
            {
                "list": ListedCommand("edges.list_edges", only_reads=True),
                "set": ListedCommand("edges.change"),
                "remove": ListedCommand("edges.remove"),
                "rewind": ListedCommand("edges.rewind"),
                "adopt": ListedCommand("edges.adopt"),
            },
        ),
        "site": ListedGroup(
            "Manage sites: groups of edges with the same rights.",
            {
                "grant": ListedCommand("sites.grant"),
                "set": ListedCommand("sites.change"),
                "list": ListedCommand("sites.list_sites", only_reads=True),
                "remove": ListedCommand("sites.remove"),
                "import": ListedCommand("sites.import_sites"),
            },
        ),
        "outbox": ListedGroup(
            "Manage the writes that an edge has queued.",
            {
                "list": ListedCommand("outbox.list_writes", only_reads=True),
                "export": ListedCommand("outbox.export", only_reads=True),
                "import": ListedCommand("outbox_import.import_writes"),
                "retry": ListedCommand("outbox.retry"),
                "drop": ListedCommand("outbox.drop"),
            },
        ),
    },
    "Backups and storage": {
        "backup": ListedCommand("backups.backup", needs_server=True),
        "restore": ListedCommand("backups.restore", needs_server=True),
        "archive": ListedGroup(
            "Keep all data in an object store, to restore a past state.",
            {
                "start": ListedCommand("archive.start"),
                "status": ListedCommand("archive.status", only_reads=True),
                "verify": ListedCommand("archive.verify", only_reads=True, needs_server=True),
                "stop": ListedCommand("archive.stop"),
            },
        ),
        "bucket": ListedGroup(
            "Keep large values in an object store; nodes only cache them.",
            {
                "set": ListedCommand("bucket.change"),
                "status": ListedCommand("bucket.status", only_reads=True),
            },
        ),
        "scrub": ListedCommand("backups.scrub", only_reads=True, needs_server=True),
        "encrypt": ListedCommand("local_node.encrypt", needs_server=True),
        "compact": ListedCommand("local_node.compact", needs_server=True),
    },
}
COMMANDS: Final = {
    name: listed for commands in COMMANDS_BY_TASK.values() for name, listed in commands.items()
}
