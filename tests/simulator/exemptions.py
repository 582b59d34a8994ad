"""All cases in which a check accepts what it would otherwise report, each with its reason.

Keeps true: a check that makes an exception calls `applies`. So `scripts/simulate` counts the runs
in which each one has applied. An exemption that applies in most runs is too wide.
In and out: conditions in; the same conditions, and the set of exemptions of a run, out.

Prefer to mend the product. A new exemption needs its sentence in the documents for users, unless
it only concerns what the simulator can know.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, unique


@unique
class Exemption(Enum):
    """The value of each member is its reason."""

    # --- Weaknesses of kvp2p. `explanation/guarantees.md` and `guides/run/edges.md` name them.

    EPOCH_WITH_TWO_LOGS = (
        "The only voter's disk was put back by hand. Until the members meet, it may use a term "
        "again, and no node can tell which log has a version."
    )
    PUT_BACK_DISK_FORGETS_COPIES = (
        "Such a disk has forgotten what it has promised for the bucket, the archive and backups."
    )
    EDGE_MIXES_TWO_LOGS = (
        "Edges do not notice such a disk. They keep rows of the lost log until their repair."
    )
    NO_FAULT_BEFORE_TWO_LOGS_MEET = (
        "A member that gets a snapshot before the two logs meet would miss the fork, and lose "
        "writes without a journal. So no disk is lost meanwhile, and no node rejoins."
    )
    FIRST_WRITE_ON_A_FULL_UPLINK = (
        "An edge needs seconds to open its link to a member, so its first write may fail."
    )

    RECORD_HAS_EXPIRED = "A caller has repeated a write after the lifetime of its record."

    # --- Forks

    AFTER_A_FORK = (
        "A leader was forced, or the only voter lost its disk. Versions, positions, tokens and "
        "clocks of two epochs cannot be compared."
    )
    EPOCH_BEGAN_WITH_FOREIGN_ROWS = (
        "A forced leader had rows beyond its log, so its state is the result of no order of writes."
    )
    FORCED_DURING_A_SNAPSHOT = "Such a leader may have a write without its record, or the reverse."
    ROW_OF_ONE_EPOCH = (
        "Each epoch has its own archive, bucket, version and sessions. These need no journal."
    )
    ALL_COPIES_LOST = "Each disk that had an abandoned write was lost, or its row was damaged."
    NO_OUTBOX_HAD_IT = "A new epoch loses a write that was not queued, and its record with it."
    WRITE_WAS_NOT_KEPT = (
        "An edge cannot send a write again after `outbox_keep_s`, after damage, or if it needed "
        "the room."
    )
    IMPORT_CANNOT_JUDGE = "A new epoch, or a removal 30 days ago, may leave no sessions of an edge."
    NO_RESEND = "The operator has rewound or adopted the edges with `--no-resend`."

    RECOVERY_NEEDS_ALL_MEMBERS = (
        "No minority stays broken while an operator rejoins or replaces members, or while a repair "
        "needs the state hashes of a majority of all members."
    )
    OLD_DISK_HAS_OLD_RIGHTS = "A member whose disk was replaced judges tokens by its older rows."
    OBJECT_OF_AN_OLD_STATE = (
        "An epoch that began with an old state may name objects whose time was over. The operator "
        "deletes their keys."
    )

    # --- Damage

    ROWS_OF_A_DAMAGED_STORE = "A store with flipped bits may fail a read, and may replace rows."
    CUT_TAIL_OF_THE_ONLY_VOTER = (
        "A bit has flipped in its tail, or in a chunk that its tail names. That is a lost disk."
    )
    NO_FORCED_LEADER_WITH_LOST_ROWS = (
        "Rows and chunks that a forced leader cannot fetch stay lost. So the operator does not "
        "force a node that lacks some, unless it has a link to an intact member that is current."
    )
    LOST_KEYS_AND_QUOTAS = "Keys that a leader has lost do not count until their repair."
    DAMAGE_WITHOUT_A_CHECKSUM = (
        "Wrong rows with valid checksums are shown and copied until a state hash finds them."
    )
    OWN_STATE_DAMAGED = (
        "A real node would stop for good. The simulated one goes on without that damage."
    )

    # --- Clocks

    MAJORITY_OF_CLOCKS_AHEAD = "The cluster's clock follows a majority of the voters."
    PURGED_BY_A_CLOCK_THAT_WAS_AHEAD = (
        "The cluster's clock was ahead when it removed this value, and was corrected afterwards."
    )
    OWN_CLOCK_AFTER_A_START = "A node hides values by its own clock until it learns the cluster's."
    POSITION_FROM_A_FAST_CLOCK = "A watcher gets `reset` if its node's clock was over 5 s ahead."
    EXPIRY_BEHIND_A_THIN_LINE = "The readings of the leader's clock wait in the queue of the line."
    LAG_AND_CLOCK_STEPS = "An edge cannot see each step of its own clock, or of the cluster's."

    # --- Readers

    WRITE_NOT_YET_VISIBLE = "Its answer had `KV-Visible: pending`, so its client may not read it."
    ATOMIC_WRITE_IN_A_SNAPSHOT = "A node shows the parts of a snapshot as they arrive."
    ATOMIC_WRITE_WITHOUT_HISTORY = "The sender lacked a replaced row, and sent the newest one."

    # --- Edges

    LIAR_PASSES_ON_ITS_ROWS = "A lying edge can give the rows that it holds to any other edge."
    REPORT_OF_AN_UNRELIABLE_EDGE = (
        "An edge that lies, or was copied or damaged, may report wrongly."
    )
    RELAY_CLAIMS_A_SLOW_LINE = "An edge believes that claim for two minutes, once for each link."
    MEMBER_WITH_AN_OLD_KEY = "A member that lacks the newest signing key looks like a removed one."
    NO_PROBE_ON_A_SLOW_LINE = "On a full or very long line, a write has no time for two trips."
    NO_DRAIN_WITHOUT_TRUST = "After a new signing key or epoch, older links are not believed."
    COPIED_OUTBOX = "A copy or an export of a directory may ask for more than the cluster knows."
    OUTBOX_ON_A_FULL_DISK = "So may an edge that has lost the receipts that it could not store."
    OLD_WRITE_IS_RESENT = "So may an edge that sends a kept write again, after a rewind."
    TWO_THIN_LINES = "An uplink is not timed while its member may be behind a thin line, too."

    # --- Runs that no seed draws (`run_plan.py`)

    PUT_BACK_DISK_MEETS_NO_RECOVERY = (
        "Nothing is promised for a new epoch, other voters or a restore after an unmarked copy of "
        "a disk."
    )
    WRONG_ROWS_MEET_NO_ARCHIVE = (
        "A store that loses rows unnoticed uploads a snapshot that no restore accepts."
    )
    LOG_OUTLASTS_A_TRANSFER = (
        "The documents demand a log that lasts longer than a snapshot takes on the line."
    )

    def applies(self, condition: object = True) -> bool:
        """Return the truth of `condition`, and count this exemption if it is true.

        Call it last in an expression, so that it counts only the cases that it has decided. Where
        it turns a whole check off, it counts the runs without that check.
        """
        if condition:
            for applied in _records:
                applied.add(self)
        return bool(condition)


_records: list[set[Exemption]] = []


@contextmanager
def recording_exemptions() -> Iterator[set[Exemption]]:
    """Provide a set that gets each exemption that applies within the `with` block."""
    _records.append(set())
    try:
        yield _records[-1]
    finally:
        _records.pop()
