"""How a command fails: one sentence, advice, and an exit code.

Keeps true: a command exits with 4 when a write was sent but not confirmed, and only then [I10].
After Ctrl-C, it exits with 4 if a write may have been sent, and with 130 otherwise.
In and out: commands and tools raise `Failure`; `cli/main.py` prints it.
"""

from typing import Final, NoReturn

NOT_FOUND: Final = 1
DAMAGED: Final = 1  # only for `scrub` and `archive verify`
NOT_WELL: Final = 1  # for the commands that show or await a state: there is a problem
USAGE: Final = 2
REFUSED: Final = 3
UNKNOWN: Final = 4
NOT_PRINTED: Final = 5  # the programs in scripts/ use it too
READ_ONLY: Final = 6  # only for `status`: no node accepts writes
EXEC_FAILED: Final = 7  # only for `watch`: the command of --exec has failed
UNDONE: Final = 8  # only for `rollout`: it has failed, and the stages have their old keys
UNFINISHED: Final = 9  # `rollout` needs --continue or --undo; `encrypt` needs another run
NOT_STARTED: Final = 127  # only for `run`: the program cannot be started, as in shells
INTERRUPTED: Final = 130  # 128 + SIGINT, as in shells

#: For the help page. docs/reference/command-line.md has each case.
EXIT_CODES: Final = {
    0: "done",
    NOT_FOUND: "not found; or a check such as status, wait or scrub found a problem",
    USAGE: "wrong usage",
    REFUSED: "refused: nothing was written",
    UNKNOWN: "unknown: a write was sent, but not confirmed",
    NOT_PRINTED: "done, but the output could not be written",
    READ_ONLY: "status: no node accepts writes",
    EXEC_FAILED: "watch: the command of --exec failed",
    UNDONE: "rollout: it failed, and is undone",
    UNFINISHED: "rollout, encrypt: unfinished",
    NOT_STARTED: "run: the program cannot be started",
    INTERRUPTED: "interrupted before a write was sent",
}

_ADVICE: Final = {
    "unauthorized": (
        "Pass a token with --token or KVP2P_TOKEN. `kvp2p init` printed the first one.\n"
        "Or sign in with `kvp2p login RULE`, at the same addresses."
    ),
    "forbidden": "Use a token with this permission. `kvp2p token list` shows the permissions.",
    "not_ready": "Ask another node, or retry later.",
    "not_caught_up": "The node lacks newer writes. Ask another node, or retry in a moment.",
    "no_leader": "`kvp2p status` explains the state of the cluster.",
    "node_unavailable": "Nothing was written. Retry in a moment, or ask another node.",
    "last_admin_token": "Create another one: `kvp2p token create NAME --permission admin`.",
    "overloaded": "Nothing was written. Retry with fewer writes at the same time.",
    "too_many_writes": "Nothing was written. The leader limits writes to a key: retry in a moment.",
    "rate_limited": "Retry later. `kvp2p token list` shows the limits of all tokens.",
    "address_not_allowed": "`kvp2p token list` shows the addresses that may use each token.",
    "admin_address_required": "Run the command on a machine that this setting allows.",
    "audit_log_unavailable": "`kvp2p status` and the log of the node say more.",
    "deadline_passed": "Nothing was written. Retry.",
    "disk_full": (
        "Nothing was written. Free some space on the leader's disk. Deleted namespaces "
        "(`kvp2p namespace list --deleted`) take space until you delete them with --forever."
    ),
    "not_sent": "Nothing was sent. Start the node, or use another one (--url or KVP2P_URL).",
    "namespace_not_found": (
        "`kvp2p namespace list` shows the existing namespaces, and with --deleted the deleted ones."
    ),
    "namespace_not_held": "`kvp2p namespace list` shows the namespaces of this edge.",
    "member_required": "Nothing was changed. Name a member with --url or KVP2P_URL.",
    "edge_required": "Name an edge with --url or KVP2P_URL.",
    "route_not_found": "Check the address. The node may be too old: see `kvp2p status`.",
    "precondition_failed": "Nothing was written. Read the key again before you retry.",
    "outcome_unknown": "Wait 10 s, and check with `kvp2p get --linearizable` before you retry.",
}
_NOT_FOUND_CODES: Final = frozenset(
    {
        "key_not_found",
        "namespace_not_found",
        "token_not_found",
        "account_not_found",
        "member_not_found",
        "site_not_found",
        "write_not_found",
    }
)


class Failure(Exception):
    """The command failed. `status` is its exit code. --json prints `code`, `message` and the
    fields of `document`.
    """

    def __init__(
        self,
        status: int,
        code: str,
        message: str,
        advice: str | None = None,
        document: dict[str, object] | None = None,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.message = message
        self.document = document or {}
        self.advice = _ADVICE.get(code, "") if advice is None else advice


def refused(code: str, message: str) -> Failure:
    """Return the failure for an error response of a node."""
    return Failure(NOT_FOUND if code in _NOT_FOUND_CODES else REFUSED, code, message)


def unknown(reason: str) -> Failure:
    """Return the failure for a write with an unknown outcome."""
    return Failure(
        UNKNOWN, "outcome_unknown", f"the write may or may not have been applied: {reason}"
    )


def interrupted() -> Failure:
    """Return the failure for Ctrl-C before a write was sent."""
    return Failure(INTERRUPTED, "interrupted", "interrupted", "")


def not_written(output: object, error: OSError) -> Failure:
    """Return the failure of a command that could not write its output to a file."""
    return Failure(NOT_PRINTED, "not_printed", f"cannot write to {output}: {error.strerror}", "")


def usage(message: str) -> NoReturn:
    """Raise the failure for invalid arguments."""
    raise Failure(USAGE, "usage", message)
