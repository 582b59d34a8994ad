"""What schemathesis must know about a node. This runs in its environment, in a temporary folder.

Keeps true: the only URLs that the node gets are in this folder. It forwards requests only to
members, and the cluster has no second one.
In and out: `real.json` names resources that exist. `served.txt` gets the requests that have
succeeded.
"""

import json
import re
from collections import Counter
from importlib import import_module
from pathlib import Path
from typing import Any

REAL = json.loads(Path("real.json").read_text())
_KEY = "/v1/{namespace}/{key}"
# Correct refusals of requests that the schema allows: the start of the operation, and parts of the
# error. Any other operation that gets such an error has a finding.
REFUSALS = (
    # They depend on the data, the clock or the cluster.
    ("(PUT|POST|DELETE) /v1/", "precondition_failed|the value would expire|not_a_counter|bad_flag"),
    (f"GET {_KEY}", "range_not_satisfiable"),
    ("GET .*#at", "history_too_short|in the future"),
    ("POST /admin/v1/tokens", "in the future|no account has"),
    ("DELETE .*/members/", "is the leader|not a member"),
    ("POST .*/leader/", "not a member|rejoin itself|the epoch is"),
    ("POST /admin/v1/(adopt|rewind)-edges", "present epoch|was not restored"),
    ("POST .*/import", "another cluster|must rise|is invalid|belongs to the site|use force"),
    ("DELETE /admin/v1/sites/", "has edges"),
    ("PUT /admin/v1/archive", "bad_archive"),
    ("PUT /admin/v1/(archive|bucket)", "shortens_time"),
    ("PUT /admin/v1/accounts/", "first account has no quota"),
    ("PUT /admin/v1/namespaces/", "bad_flag|cannot be in the bucket"),
    ("POST /admin/v1/authority/rotate", "only these names can be removed"),
    ("POST /admin/v1/trust", "no account has|would limit nothing"),
    # Only an issuer can make a JWT, a code, a key or a certificate.
    ("POST /sign-in/", "sign_in_refused|must be a form"),
    ("(PUT|POST) /admin/v1/trust", "key set is invalid|certificates as PEM"),
    # Only the node can make a cursor or a position.
    ("GET /v1/", "bad_cursor|bad_position"),
    ("GET /admin/v1/tokens", "the cursor of the page before"),
    # One parameter or field limits another.
    (f"GET {_KEY}$", "with KV-Wait|cannot be linearizable"),
    (f"PUT {_KEY}", "not both"),
    ("POST /v1/{namespace}$", "without if_exists|the same key|base64"),
    ("POST /v1/{namespace}$", "unknown field|value must be"),
    ("POST /v1/{namespace}$", "1 to 256 operations"),  # only `batch` allows more
    ("POST .*#url_token", "a key or a prefix"),
    ("POST /admin/v1/join-tokens", "only for (edges|members)|must be from"),
    ("POST /admin/v1/(tokens|trust)", "limited to prefixes|only_in has|create two tokens"),
    ("POST /admin/v1/trust", "the rule is invalid"),
    ("(PUT|POST) /admin/v1/sites", "each write prefix as two|prefix, but no right to write"),
    ("PUT .*/storage", "only the storage"),
    # JSON Schema counts characters, and not bytes.
    ("[A-Z]+ /v1/", "(key|prefix)_too_long|metadata_too_large|bytes with their names"),
    ("POST /flags/", "key_too_long"),
    ("POST /admin/v1/tokens", "bytes of UTF-8"),
    # Rules for texts and numbers that generators of clients could not use.
    ("[A-Z]+ /v1/", "must not (be|look)"),
    ("(PUT|POST) /v1/", "printable|bad_metadata"),
    ("POST /flags/", "bad_flag"),  # a trial checks its flag as a write does
    ("POST /admin/v1/(accounts|namespaces|tokens|join-tokens)", "printable|must not look"),
    ("POST /admin/v1/tokens", "invalid address range"),
    ("PUT /admin/v1/edges/", "is too short"),
    (
        "(PUT|POST) /admin/v1/sites",
        "printable|no pattern|patterns; the|both held|same name|site name",
    ),
    ("PUT /admin/v1/settings", "be odd"),
    ("POST /admin/v1/authority/rotate", "invalid name"),
)
# Correct answers of 503: a retry may succeed when the named version or peer has appeared.
UNAVAILABLE = "did not reach KV-Min-Version|this node cannot reach [0-9a-f]{32}"
_calls: Counter[str] = Counter()


def before_load_schema(_context: Any, raw_schema: Any) -> None:
    """Clients must accept new fields. But here, each field that the document lacks is a finding."""
    for name, schema in raw_schema["components"]["schemas"].items():
        if "properties" in schema and not name.endswith("Request"):
            schema["additionalProperties"] = False
    # No value of this test is stored as JSON, so each such response must be a history.
    key = raw_schema["paths"]["/v1/{namespace}/{key}"]
    del key["put"]["requestBody"]["content"]["*/*"]
    key["get"]["responses"]["200"]["content"]["application/json"]["schema"]["anyOf"].remove({})
    _split_forms(raw_schema["paths"])


def _split_forms(paths: Any) -> None:
    """Make an operation of each form. Otherwise most requests would mix forms, and get 400."""
    for line, forms in REAL["forms"].items():
        method, path = line.lower().split()
        merged = paths[path][method]
        for selector, names in forms.items():
            wanted = {selector, *names}
            own = [
                parameter
                for parameter in merged["parameters"]
                if parameter["in"] == "path" or parameter["name"] in wanted
            ]
            form = merged | {"parameters": own, "operationId": merged["operationId"] + selector}
            if selector and selector != "batch":
                form.pop("requestBody", None)
            elif (
                path.endswith(("/join-tokens", "/undelete", "/rotate", "/finalize", "{site}/grant"))
                and method == "post"
            ):
                form["requestBody"]["required"] = False  # only generated clients need a body
            paths.setdefault(f"{path}#{selector}".removesuffix("#"), {})[method] = form


def before_call(_context: Any, case: Any, _kwargs: Any) -> None:
    """Keep a request harmless. Let most requests name things that exist."""
    case.path, _, selector = case.operation.path.partition("#")
    if selector and selector not in case.query:
        case.query[selector] = REAL["selectors"].get(selector, "true")
    body, label = case.body, case.operation.label
    if isinstance(body, dict) and isinstance(body.get("url"), str):
        body["url"] = (Path.cwd() / label.rpartition("/")[2]).as_uri()
    elif isinstance(body, bytes) and b"url" in body:
        case.body = b""
    elif body == [] and label.removesuffix("#batch") == "POST /v1/{namespace}":
        # The schema allows this for URL tokens.
        case.body = [{"op": "increment", "key": "count"}]
    if case.path_parameters.get("token_id") == REAL["own_token"]:
        case.path_parameters["token_id"] = "0" * 16
    wait_s = str(case.headers.get("KV-Wait")).strip()
    if re.fullmatch(r"[0-9]{1,9}", wait_s) and 1 < int(wait_s) <= REAL["wait_s_max"]:
        case.headers["KV-Wait"] = "1"
    if label == "GET /wait":
        _shorten_wait(case.query)
    if label == "GET /sites" and _is_like(case.query.get("namespace"), "menu", is_in_path=True):
        case.query["namespace"] = "menu"
    _calls[label] += 1
    is_valid = case.meta and case.meta.generation.mode == "positive"
    if is_valid and _calls[label] % 2 and label in REAL["bodies"]:
        case.body = REAL["bodies"][label]
    # A node refuses an invented version first, which would hide whether it finds the invalid part.
    version = REAL["values"]["KV-Min-Version"]
    if not is_valid and _is_like(case.headers.get("KV-Min-Version"), version, is_in_path=False):
        case.headers["KV-Min-Version"] = version
    if _calls[label] % 4 and case.meta and case.meta.phase.name != "stateful":  # that has real ids
        real = REAL["values"] | REAL["by_operation"].get(label, {})
        for given in (case.path_parameters, case.query, case.headers, body):
            for name, value in real.items() if hasattr(given, "keys") else ():
                if _is_like(given.get(name), value, is_in_path=given is case.path_parameters):
                    given[name] = value


def _shorten_wait(query: Any) -> None:
    """Name a namespace that exists. Its edge is stopped, so each wait lasts until its timeout."""
    if re.fullmatch(r"[1-9]|[12][0-9]|30", str(query.get("timeout"))):
        query["timeout"] = 1
    if _is_like(query.get("namespace"), "menu", is_in_path=True):
        query["namespace"] = "menu"


def _is_like(given: object, real: str, *, is_in_path: bool) -> bool:
    if re.fullmatch(r"[0-9a-f]{8,}", real):
        return isinstance(given, str) and bool(re.fullmatch(f"[0-9a-f]{{{len(real)}}}", given))
    return is_in_path and isinstance(given, str) and 0 < len(given) < 100


def after_call(_context: Any, case: Any, response: Any) -> None:
    if response.status_code < 300 and case.operation.label.startswith(case.method):
        with Path("served.txt").open("a") as served:
            served.write(case.operation.label.replace("#", "?") + "\n")


def filter_failure(_context: Any, failure: Any, case: Any, response: Any) -> bool:
    """Return whether a failed check is a finding."""
    kind = type(failure).__name__
    text = response.content.decode("latin-1")
    sent = response.request
    label = case.operation.label
    if sent.method == "HEAD" and response.status_code >= 400:  # only a GET gets the message
        headers = dict(sent.headers)
        label = label.replace("HEAD", "GET")
        text = import_module("requests").get(sent.url, headers=headers, timeout=60).text
    if kind in {"AllowHeaderMismatch", "UnsupportedMethodResponse"}:
        return "/nodes/" not in case.path  # one route serves all paths below it
    if response.status_code == 503 and kind in {"ServerError", "AcceptedNegativeData"}:
        return not re.search(UNAVAILABLE, text)
    if kind == "AcceptedNegativeData":
        if response.status_code == 207:
            return False  # a batch has refused the invalid operation
        if "" in map(case.query.get, REAL["switches"]):
            return False  # a switch without a value is on
        # HTTP ignores unknown headers.
        return "in header - object with unexpected" not in failure.message
    if kind == "RejectedPositiveData":
        # This If-Match is invalid, though schemathesis calls it valid.
        if sent.headers.get("If-Match") == "0":
            return False
        if "#" in label and f"{label.partition('#')[2]}=false" in sent.url:
            return False  # this is another form, with the wrong parameters or without its body
        # For JSON Schema, 5.0 is an integer. The document says that a node rejects it.
        is_float = re.search(r"whole number|`float`", text) and re.search(
            rb"\d\.0\b|\de\+", sent.body or b""
        )
        errors = (error for operation, error in REFUSALS if re.match(operation, label))
        return not (is_float or any(re.search(error, text) for error in errors))
    return True


for function in (before_load_schema, before_call, after_call, filter_failure):
    import_module("schemathesis").hook(function)
