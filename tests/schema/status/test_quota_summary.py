"""What `kvp2p status` says about the quotas of accounts and namespaces."""

from kvp2p.schema.admin_documents import AccountInfo, NamespaceQuota
from kvp2p.schema.status.quotas import describe_full_namespaces, describe_quotas


def test_status_names_the_five_fullest_accounts_and_warns_from_nine_tenths() -> None:
    accounts = [
        AccountInfo(id=f"id{keys}", name=f"a{keys}", usage={"keys": keys}, quota={"keys": 100})
        for keys in (10, 90, 20, 89, 100, 30, 5)
    ]
    *named, rest = describe_quotas(accounts)
    assert [text.split()[2] for text, _ in named] == ["a100", "a90", "a89", "a30", "a20"]
    assert [needs_attention for _, needs_attention in named] == [True, True, False, False, False]
    assert "`kvp2p account quota id90 --help`" in named[1][0]
    assert named[2][0] == "The account a89 uses 89 of 100 keys."
    assert rest == ("`kvp2p account list` shows the quotas of 2 further accounts.", False)


def test_status_names_only_the_first_five_namespaces_that_are_nearly_full() -> None:
    namespaces = [
        NamespaceQuota(id="id", title=f"n{keys}", usage={"keys": keys}, quota={"keys": 100})
        for keys in range(95, 88, -1)
    ]
    *named, rest = describe_full_namespaces(namespaces)
    assert (len(named), "further namespaces" in rest) == (5, True)
    (last,) = describe_full_namespaces(namespaces[-2:])
    assert last.startswith("The namespace n90 uses 90 of 100 keys. To raise its quota")
