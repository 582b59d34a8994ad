"""Creates the things that the paths of the OpenAPI document can name."""

import time

import httpx

from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.core.limits import KEY_WAIT_SECONDS_MAX
from kvp2p.schema.routes.parameters import PARAMETERS
from kvp2p.schema.routes.table import described_routes
from tests.http.api.sign_in.rig import signer
from tests.system.edges.rig import EdgeCluster
from tests.waiting import WAIT_S

# These need a second member, a second epoch or a restore. Their successes have no body.
NEVER_SERVED = "/members/|/rejoin|/adopt-edges"


def real_things(cluster: EdgeCluster) -> dict[str, object]:
    """Create what the requests shall name, and return it as `hooks.py` expects it."""
    client = cluster.admin
    status = cluster.member.status()
    version = client.put("menu", "tea/green", "2.50", metadata={"unit": "EUR"})
    client.put("menu", "deleted", b"\xff", headers={"content-type": "image/png"})
    client.delete("menu", "deleted")
    titles = ("old", "gone", "back", "large", "renamed")
    ids = {title: client.create_namespace(title).id for title in titles}
    client.delete_namespace("back")
    client.admin("PUT", "/bucket", {"url": cluster.member.directory.with_name("bucket").as_uri()})
    token = client.admin("POST", "/tokens", {"name": "spare", "permissions": ["read"]})
    rule = {"issuer": signer().issuer, "audience": "kv", "keys": signer().key_set}
    rights = {"claims": {"sub": "job"}, "permissions": ["read"]}
    for name in ("ci", "ended"):
        client.admin("POST", "/trust", {"name": name, **rule, **rights})
    client.admin("POST", "/trust", {"name": "staff", **rule, **rights, "claims": {"sub": "ben"}})
    leaver = jwt_form(signer().sign("kv", sub="ben"))
    httpx.post(f"{cluster.member.url}/sign-in/staff", data=leaver, trust_env=False, timeout=WAIT_S)
    forms: dict[str, dict[str, list[str]]] = {}
    for form in described_routes():
        line, _, selector = form.line.partition("?")
        forms.setdefault(line, {})[selector] = [
            parameter.partition(".")[0] for parameter in form.parameters.split()
        ]
    namespace = "/admin/v1/namespaces/{namespace_id}"
    return {
        "forms": forms,
        "selectors": {"version": version, "at": version, "key": ["tea/green", "missing"]},
        "switches": [name for name, (kind, _) in PARAMETERS.items() if kind is bool],
        "wait_s_max": KEY_WAIT_SECONDS_MAX,
        "own_token": client.admin("GET", "/self")["token"]["id"],
        "values": {
            **dict.fromkeys(("version", "at", "KV-Min-Version"), version),
            **dict.fromkeys(("at_node", "node_id"), status["node_id"]),
            "namespace": "menu",
            "namespace_id": cluster.secrets,
            "key": "tea%2Fgreen",
            **dict.fromkeys(("edge", "site"), "till"),
            "epoch": status["epoch"],
            "account_id": client.admin("POST", "/accounts", {"name": "shop"})["id"],
            "token_id": token["id"],
            "rule": "ci",
        },
        # No random body of these operations is valid.
        "bodies": {
            "POST /admin/v1/trust": {"name": "new", **rule, **rights},
            "POST /admin/v1/sign-out": {"name": "ben"},
            "PUT /admin/v1/trust/{rule}/keys": {"keys": signer().key_set},
            "POST /admin/v1/edges/{edge}/import": {
                "public_key": "ab" * 32,
                "contact_ms": int(time.time() * 1_000),
                "store_format": 3,
                "site": "till",
            },
            "POST /flags/{namespace}/try/{key}": {"flag": True, "context": {"city": "Berlin"}},
            "POST /sign-in/{rule}": jwt_form(signer().sign("kv", exp=int(time.time()) + 3_600)),
        },
        "by_operation": {
            "DELETE /v1/{namespace}": {"namespace": "old"},
            "DELETE /admin/v1/sites/{site}": {"site": client.set_site("closed", read=["*"]).name},
            "DELETE /admin/v1/trust/{rule}": {"rule": "ended"},
            "POST /admin/v1/tokens/{token_id}/grant": {
                "token_id": client.admin("POST", "/tokens", {"name": "a", "permissions": ["read"]})[
                    "id"
                ]
            },
            "DELETE /v1/{namespace}/{key}": {"key": "other"},
            f"DELETE {namespace}": {"namespace_id": ids["gone"]},
            f"POST {namespace}/undelete": {"namespace_id": ids["back"]},
            f"PUT {namespace}/title": {"namespace_id": ids["renamed"]},
            f"PUT {namespace}/storage": {"namespace_id": ids["large"]},
            "DELETE /admin/v1/join-tokens/{token_id}": {
                "token_id": client.admin("POST", "/join-tokens", {})["id"]
            },
        },
    }
