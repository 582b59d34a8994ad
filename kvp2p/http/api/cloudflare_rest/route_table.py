"""The routes of Cloudflare's REST API, except single values and lists: the gateways serve those.

Source: Cloudflare's API as its clients use it. `/workers/namespaces` is an older name of
`/storage/kv/namespaces`.
"""

from kvp2p.http.api.cloudflare_rest.accounts import account_routes
from kvp2p.http.api.cloudflare_rest.bulk import Bulk
from kvp2p.http.api.cloudflare_rest.call import Authorizer
from kvp2p.http.api.cloudflare_rest.namespaces import Namespaces
from kvp2p.http.api.cloudflare_rest.path_matching import CloudflareRoutes, RestRoute
from kvp2p.http.api.cloudflare_rest.tokens import token_routes
from kvp2p.http.api.cloudflare_rest.value_writer import ValueWriter
from kvp2p.http.api.endpoints import Endpoints
from kvp2p.runtime.audit import audit_log
from kvp2p.runtime.cache.reads import CacheReads
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.store.reads.replica import Replica


def cloudflare_routes(
    replica: Replica, node: NodeClient, endpoints: Endpoints, cache: CacheReads
) -> CloudflareRoutes:
    """Return all routes under /client/v4."""
    credentials = Authorizer(replica, node)
    writer = ValueWriter(node)
    namespaces = Namespaces(credentials, node)
    bulk = Bulk(credentials, writer, endpoints.guard, cache)
    namespace_path = "/{namespace}"
    storage = [
        ("GET", "", namespaces.list, "list namespaces", audit_log.LIST_NAMESPACES),
        ("POST", "", namespaces.create, "create namespace", audit_log.CREATE_NAMESPACE),
        ("GET", namespace_path, namespaces.get, "get namespace", audit_log.LIST_NAMESPACES),
        ("PUT", namespace_path, namespaces.rename, "rename namespace", audit_log.RENAME_NAMESPACE),
        ("DELETE", namespace_path, namespaces.delete, "", audit_log.DELETE_NAMESPACE),
        ("PUT", namespace_path + "/bulk", bulk.put, "put", audit_log.PUT_KEY),
        ("DELETE", namespace_path + "/bulk", bulk.delete, "remove key", audit_log.DELETE_KEY),
        ("POST", namespace_path + "/bulk/delete", bulk.delete, "remove key", audit_log.DELETE_KEY),
        ("POST", namespace_path + "/bulk/get", bulk.get, "bulk get keys", audit_log.GET_KEY),
    ]
    routes = [
        RestRoute(method, f"accounts/{{account}}/{prefix}/namespaces{path}", handler, name, logged)
        for prefix in ("storage/kv", "workers")
        for method, path, handler, name, logged in storage
    ]
    routes += account_routes(credentials, node) + token_routes(credentials, node)
    return CloudflareRoutes(routes, endpoints)
