"""Evaluates a flag that is not stored, so that an editor can show its result before it saves.

Keeps true:
* The flag gets the check of a write, and the evaluator of OFREP. Nothing is stored or cached.
* Only a token that may write the key can make a node compile a rule. Others may be public.
* A trial is a costly request, so other requests run first [I9].
In and out: an exchange in; its response is returned, or set later. Raises one of REFUSALS.
"""

from functools import partial

import msgspec

from kvp2p.core.errors import RequestError
from kvp2p.core.flags import why_not_a_flag
from kvp2p.core.limits import FLAG_CONTEXT_BYTES_MAX, FLAG_TRIAL_BYTES_MAX
from kvp2p.http.gateway.current_view import WRITE, CurrentView
from kvp2p.http.gateway.flags.evaluation import Flag
from kvp2p.http.gateway.flags.ofrep import context_of
from kvp2p.http.gateway.request.exchange import Exchange, Response
from kvp2p.http.gateway.request.query import reject_query
from kvp2p.http.gateway.response.delayed import DelayedResponses
from kvp2p.http.gateway.response.responses import json_response
from kvp2p.runtime.url_paths import decode_key


class _Trial(msgspec.Struct, forbid_unknown_fields=True):
    """The body. Its parts stay bytes, because a write and an evaluation each have their parser."""

    flag: msgspec.Raw
    context: msgspec.Raw = msgspec.Raw(b"{}")


def try_flag(view: CurrentView, delayed: DelayedResponses, exchange: Exchange) -> Response | None:
    """Answer with the result that the flag in the body would have under the key in the path."""
    key = decode_key(exchange.key)
    view.authorize(exchange.authorization, exchange.namespace, WRITE, (key,))
    reject_query(exchange.query)
    if exchange.body_bytes > FLAG_TRIAL_BYTES_MAX:
        message = f"the body is {exchange.body_bytes} bytes; the limit is {FLAG_TRIAL_BYTES_MAX}"
        raise RequestError("bad_request", message, FLAG_TRIAL_BYTES_MAX)
    return delayed.costly(partial(_evaluate, key, exchange.value()))(exchange)


def _evaluate(key: bytes, body: bytes, _exchange: Exchange) -> Response:
    try:
        trial = msgspec.json.decode(body, type=_Trial)
    except (ValueError, RecursionError) as error:
        message = f'the body must be {{"flag": ..., "context": {{...}}}}: {str(error)[:200]}'
        raise RequestError("bad_request", message) from error
    if why := why_not_a_flag(key, bytes(trial.flag)):
        raise RequestError("bad_flag", why)
    evaluation = b'{"context":%b}' % bytes(trial.context)
    if len(evaluation) > FLAG_CONTEXT_BYTES_MAX:
        message = f"the context is {len(evaluation)} bytes; the limit is {FLAG_CONTEXT_BYTES_MAX}"
        raise RequestError("bad_context", message, FLAG_CONTEXT_BYTES_MAX)
    _, answer = Flag(key, bytes(trial.flag)).evaluate(context_of(evaluation))
    return json_response(answer)
