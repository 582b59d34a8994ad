"""Feed a part of kvp2p random and hostile input, and save what breaks it.

    scripts/fuzz mesh --seconds 60          bytes as a message from a peer (also: local, cbor)
    scripts/fuzz delta --seconds 60         bytes as a message of an edge, or as a signed delta
    scripts/fuzz edges --seconds 60         an edge and a publisher, with a hostile neighbour
    scripts/fuzz http --seconds 60          bytes as one connection to a gateway
    scripts/fuzz repeated --seconds 60      similar GETs: the short path against the general one
    scripts/fuzz join --seconds 60          the messages of a new machine, or of the member it asks
    scripts/fuzz connection --seconds 60    the first bytes of a connection to the mesh port
    scripts/fuzz certificate --seconds 60   the bytes of a certificate
    scripts/fuzz member --seconds 60        one member machine, with valid messages in random order
    scripts/fuzz flags --seconds 60         the counted costs of rules, against time and memory
    scripts/fuzz storm --seconds 120        a real cluster, with hostile members and clients
    scripts/fuzz TARGET --file FILE...      feed saved inputs again

An input that breaks its target is saved in tests/fuzz/corpus/TARGET, and from then on the
tests use it. Give the file a name that says what it shows.

All targets but member, flags and storm use the package atheris, which chooses inputs by code
coverage. It is installed at the first use. If it does not exist for this version of Python, inputs
are changed at random.

Exit status: 0 nothing broke; 1 something did; 2 wrong usage.
"""

import argparse
import re
import resource
import subprocess
import sys
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from kvp2p.runtime.log_output import configure
from kvp2p.tools.standard_streams import run_program
from scripts.programs import ROOT
from scripts.programs.command_line import program_parser
from tests.fuzz import member_target
from tests.fuzz.flag_costs import feed_flags
from tests.fuzz.storm_trial import SLOWER_TIMES_MAX, measure_storm
from tests.fuzz.storms import CLIENT_STORMS, MEMBER_STORMS, STRANGER_STORMS
from tests.fuzz.targets import CORPUS, TARGETS, find_fault, find_first_fault
from tests.system.bad_input.cluster import running_cluster

# A run of atheris is killed when it takes this much longer than --seconds. It needs some time to
# start and to finish its last input, above all on a loaded machine.
STARTING_SECONDS = 600
RUNS = re.compile(r"^Done (\d+) runs", re.MULTILINE)
LAST_COUNT = re.compile(r"^#(\d+)", re.MULTILINE)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = program_parser("fuzz", __doc__)
    parser.add_argument(
        "target", choices=[*TARGETS, "member", "flags", "storm"], help="what to test"
    )
    parser.add_argument(
        "--seconds", type=float, default=30, metavar="S", help="for how many seconds (default: 30)"
    )
    parser.add_argument(
        "--first", type=int, metavar="SEED", help="the first seed (default: the current unix time)"
    )
    parser.add_argument(
        "--file", type=Path, nargs="+", metavar="FILE", help="feed these saved inputs again"
    )
    parser.add_argument(
        "--keep",
        type=Path,
        metavar="DIR",
        help="save inputs in DIR instead of tests/fuzz/corpus",
    )
    parsed = parser.parse_args(arguments)
    if parsed.target == "flags" and parsed.file:
        parser.error("flags saves no files; repeat a seed with --first")
    return parsed


def feed_files(target: str, files: Sequence[Path]) -> int:
    """Feed saved inputs to their target, and return how many of them break it."""
    failures = 0
    for file in files:
        data = file.read_bytes()
        failure = (
            member_target.run_case(member_target.load(data))
            if target == "member"
            else find_fault(TARGETS[target], data)
        )
        failures += bool(failure)
        print(f"{file.name}: {failure or 'no failure'}")
    return failures


def feed_member(seconds: float, first: int, directory: Path) -> int:
    """Run seed after seed, and save the first case of each kind of failure. Return the number of
    kinds.
    """
    seed = first
    end = time.monotonic() + seconds
    known: set[str] = set()
    while time.monotonic() < end:
        case, failure = member_target.run_seed(seed)
        name = member_target.failure_name(failure)
        if failure and name not in known:
            known.add(name)
            file = directory / f"{name}.jsonl"
            file.write_bytes(member_target.dump(member_target.shorten_case(case, failure)))
            print(f"seed {seed}: {failure}\n  saved as {file}", flush=True)
        seed += 1
    print(f"member: {seed - first} seeds, {first} to {seed - 1}; {len(known)} kinds of failures")
    return len(known)


def has_atheris() -> bool:
    """Return whether atheris can be used; install it if there is a wheel for this Python."""
    if find_spec("atheris") is not None:
        return True
    print("installing atheris, once", file=sys.stderr)
    options = [
        "--require-hashes",
        "--only-binary",
        ":all:",
        "-r",
        str(ROOT / "requirements-fuzz.txt"),
    ]
    pip = subprocess.run(
        [sys.executable, "-m", "pip", "install", "-qq", *options], capture_output=True, check=False
    )
    return pip.returncode == 0


def feed_guided(name: str, seconds: float, first: int, directory: Path) -> int:
    """Let atheris choose the inputs, until time is up or an input breaks the target. Return 1 if an
    input did, else 0.
    """
    with TemporaryDirectory(prefix="kvp2p-fuzz-") as work:
        for number, seed in enumerate(TARGETS[name].seeds()):
            (Path(work) / str(number)).write_bytes(seed)
        options = [
            f"-max_total_time={int(seconds)}",
            f"-seed={first % (1 << 31) + 1}",
            "-max_len=8192",
            "-timeout=60",
        ]
        command = [
            sys.executable,
            "-m",
            "tests.fuzz.coverage_guided",
            name,
            f"-artifact_prefix={directory}/found-",
            *options,
        ]
        limit = seconds + STARTING_SECONDS
        ended = subprocess.run(
            [*command, work], cwd=ROOT, capture_output=True, text=True, timeout=limit, check=False
        )
    runs = RUNS.findall(ended.stderr) or LAST_COUNT.findall(ended.stderr)
    is_broken = ended.returncode != 0 or not runs  # a run without inputs proves nothing
    print(
        f"{name}: {runs[-1] if runs else 0} inputs, chosen by coverage; "
        f"{'FAILED' if is_broken else 'no failure'}"
    )
    if is_broken:
        print(ended.stderr[-3_000:])
    return int(is_broken)


def feed_mutated(name: str, seconds: float, first: int, directory: Path) -> int:
    """Change inputs at random, until time is up or an input breaks the target. Return 1 if an input
    did, else 0.
    """
    print("atheris does not exist for this Python, so inputs change at random")
    target = TARGETS[name]
    end = time.monotonic() + seconds
    count, data, fault = find_first_fault(
        target, Random(first), target.seeds(), lambda _: time.monotonic() >= end
    )
    print(f"{name}: {count} inputs, changed at random; {fault or 'no failure'}")
    if fault:
        (directory / f"found-{first}-{count}").write_bytes(data)
    return int(fault != "")


def run_storms(seconds: float) -> int:
    """Run one storm after the other on a real cluster, and return how many did harm."""
    configure("warning", "console", "fuzz")
    storms = MEMBER_STORMS | STRANGER_STORMS | CLIENT_STORMS
    share_s = seconds / (2 * len(storms))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 4_096)), hard))
    harmful = 0
    with (
        TemporaryDirectory(prefix="kvp2p-") as directory,
        running_cluster(Path(directory)) as cluster,
    ):
        for name, storm in storms.items():
            result = measure_storm(cluster, {name: storm}, share_s)
            print(result.line(), flush=True)
            if result.is_slow and not result.faults:
                result = measure_storm(cluster, {name: storm}, share_s)
                print(result.line(), flush=True)
            harmful += bool(result.faults) or result.is_slow
    p50, p99 = SLOWER_TIMES_MAX
    print(
        f"storm: {harmful} of {len(storms)} did harm. A storm does harm when it makes the p50 of "
        f"honest clients {p50:g} times slower, or their p99 {p99:g} times, in two "
        "measurements in a row"
    )
    return harmful


def main(arguments: Sequence[str]) -> int:
    parsed = parse(arguments)
    if parsed.target == "storm":
        return int(run_storms(parsed.seconds) > 0)
    if parsed.file:
        return int(feed_files(parsed.target, parsed.file) > 0)
    first = int(time.time()) if parsed.first is None else parsed.first
    if parsed.target == "flags":
        return int(feed_flags(parsed.seconds, first) > 0)
    directory: Path = parsed.keep or CORPUS / parsed.target
    directory.mkdir(parents=True, exist_ok=True)
    if parsed.target == "member":
        return int(feed_member(parsed.seconds, first, directory) > 0)
    feed_bytes = feed_guided if has_atheris() else feed_mutated
    return int(feed_bytes(parsed.target, parsed.seconds, first, directory) > 0)


if __name__ == "__main__":
    run_program("fuzz", lambda: main(sys.argv[1:]))
