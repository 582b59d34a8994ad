"""The code of the programs in `scripts/`: a folder for each, and modules that several need.

The programs that test kvp2p, such as `scripts/simulate`, have their code in `tests/`.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
