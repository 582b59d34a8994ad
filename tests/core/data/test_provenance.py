"""Which tokens a row names after many changes."""

from kvp2p.core.data.provenance import PROVENANCE_IDS_MAX, Provenance


def test_later_change_keeps_the_earlier_ones() -> None:
    provenance = Provenance(("root",)).changed(("root", "stolen")).changed(("root",))
    assert provenance == Provenance(created_by=("root",), changed_by=("stolen", "root"))


def test_children_of_a_stolen_token_cannot_push_out_its_id() -> None:
    provenance = Provenance(("root",))
    for child in range(2 * PROVENANCE_IDS_MAX):
        provenance = provenance.changed(("root", "stolen", f"child {child}"))
        assert "stolen" in provenance.changed_by
    assert len(provenance.changed_by) == PROVENANCE_IDS_MAX
