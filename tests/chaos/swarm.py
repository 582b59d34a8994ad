"""Divides a run into *rounds*, each on a new cluster with its own features, faults and commands.

Decides: what each round has. The last one has everything, and the others a random subset.
Keeps true: the run ends at the first round with a violation, and leaves the files of that round.
Source: Groce and others, *Swarm testing* (2012). One fault can hide another: a node that is often
restarted never shows that it was stuck.
"""

import random
import shutil
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from scripts.programs.cluster.cluster import Cluster
from tests.chaos.chaos_report import find_useless_faults
from tests.chaos.chaos_run import run
from tests.chaos.presets import FEATURE_OF, Preset
from tests.simulator.pairs import describe_pairs
from tests.system.cluster.rig import in_thread

ROUND_MINUTES: Final = 2.5  # guess: most kinds strike three times, and values expire
_SUBSETS_SHARE: Final = 0.75  # of the time, at most
_KIND_CHANCES: Final = (0.25, 0.5, 0.75)  # each round draws one


def draw_rounds(preset: Preset, seed: int) -> list[Preset]:
    """Return the rounds of a run. Together they take the minutes of the preset."""
    draw = random.Random(f"{seed}/rounds")
    rounds = []
    for _ in range(int(_SUBSETS_SHARE * preset.minutes / ROUND_MINUTES)):
        features = [name for name in preset.features if draw.random() < 0.5]
        possible = [name for name in preset.kinds if FEATURE_OF.get(name) in (None, *features)]
        kinds = draw.sample(possible, round(draw.choice(_KIND_CHANCES) * len(possible)))
        rounds.append(replace(preset.only([*features, *kinds]), minutes=ROUND_MINUTES))
    return [*rounds, replace(preset, minutes=preset.minutes - ROUND_MINUTES * len(rounds))]


async def run_rounds(preset: Preset, seed: int, directory: Path) -> dict[str, Any]:
    """Run one round after the other in `directory`, and return the figures of `sum_up`."""
    documents: list[dict[str, Any]] = []
    for round_seed, drawn in enumerate(draw_rounds(preset, seed), start=seed):
        if documents:
            await in_thread(Cluster(directory=directory).stop)
            await in_thread(shutil.rmtree, directory)
        document = await run(drawn, round_seed, directory, requires_effects=False)
        options = (
            f"--seed {round_seed} --minutes {drawn.minutes:g} --nodes {drawn.nodes} "
            f"--edges {drawn.edges} --only {','.join(drawn.names)}"
        )
        if drawn.upgrade_from is not None:
            options += f" --upgrade-from {drawn.upgrade_from}"
        documents.append({**document, "features": drawn.features, "options": options})
        if document["violations"]:
            break
    return {**sum_up(preset, documents), "seed": seed}


def sum_up(preset: Preset, documents: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the figures of the last round, those of all `rounds`, and the `pairs` that never met.

    A kind of fault that had no effect in any round is a violation.
    """
    effects = [+Counter(document["faults"]) for document in documents]
    met = [
        [*document["features"], *kinds] for document, kinds in zip(documents, effects, strict=True)
    ]
    last = documents[-1]
    return {
        **last,
        "rounds": documents,
        "slow": [text for document in documents for text in document["slow"]],
        "pairs": describe_pairs(preset.names, met),
        "violations": last["violations"] or find_useless_faults(documents),
    }
