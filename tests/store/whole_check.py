"""The check of a whole store in one call."""

from pathlib import Path

from kvp2p.store.checks.consistency import Damage
from kvp2p.store.checks.scrub import scrub


def check_store(path: Path | str) -> list[Damage]:
    """Check a store in one transaction, and return all damage. Raises StoreError."""
    found: list[Damage] = []
    scrub(path, on_found=lambda finding: found.append(finding.damage), is_consistent=True)
    return found
