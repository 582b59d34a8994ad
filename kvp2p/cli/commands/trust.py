"""`kvp2p trust`: manage the rules for signing in, and end the sign-ins of a person or a job.

Decides: the secret of a client comes from a file, so that it is not in the list of processes.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import Annotated
from urllib.parse import quote

from kvp2p.cli.admin.grants import describe_left, grants_left_by
from kvp2p.cli.admin.members import ask_members
from kvp2p.cli.options import rights as options
from kvp2p.cli.options.files import file_or_dash
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Yes, with_session
from kvp2p.core import limits
from kvp2p.schema.admin_documents import SignedOut, TrustInfo, TrustList
from kvp2p.schema.admin_requests import SignOutRequest, TrustKeysRequest, TrustRequest
from kvp2p.schema.status.edges import some_of
from kvp2p.schema.status.trust import format_claims, format_rule_rights
from kvp2p.schema.status.wording import counted, format_duration, listed
from kvp2p.tools.failures import Failure, usage
from kvp2p.tools.output import confirm, escaped, moment, print_json, print_table, say
from kvp2p.tools.session import Session, report
from kvp2p.tools.standard_streams import open_input
from kvp2p.tools.times import parse_bounded_duration_s

_Name = Annotated[str, Argument(metavar="RULE", help="Name of the rule.")]


@with_session
def add(
    session: Session,
    name: _Name,
    issuer: Annotated[str, Option(metavar="URL", help="Exactly as the claim iss has it.")],
    claim: Annotated[
        list[str], Option(metavar="NAME=VALUE", help="A claim that must match. Repeatable.")
    ],
    permission: options.Everywhere = None,
    read: options.Read = None,
    write: options.Write = None,
    write_only: options.WriteOnly = None,
    evaluate: options.Evaluate = None,
    admin: options.Admin = None,
    write_prefix: options.WritePrefix = None,
    prefix: options.KeyPrefix = None,
    account: options.Account = None,
    audience: Annotated[
        str | None, Option(help="[default: the client id, or else the id of the cluster]")
    ] = None,
    lifetime: Annotated[
        str | None, Option(metavar="DURATION", help="Of each token, up to 24h. [default: 1h]")
    ] = None,
    tokens_max: Annotated[
        int, Option(help="Live tokens of one subject.", min=1, max=limits.RULE_TOKENS_MAX)
    ] = limits.SUBJECT_TOKENS_DEFAULT,
    jwks_file: Annotated[
        Path | None,
        Option(help="The issuer's public keys. [default: by discovery]", parser=file_or_dash),
    ] = None,
    issuer_ca_file: Annotated[
        Path | None,
        Option(help="Trust only these certificates for the issuer.", parser=file_or_dash),
    ] = None,
    client_id: Annotated[
        str | None, Option(help="Let people sign in with a browser, as this client of the issuer.")
    ] = None,
    client_secret_file: Annotated[
        Path | None, Option(help="The secret of that client; - is stdin.", parser=file_or_dash)
    ] = None,
    scope: Annotated[
        str | None, Option(help="What the browser asks for. [default: openid email profile]")
    ] = None,
) -> None:
    r"""Add a rule by which members exchange an issuer's JWTs for tokens with a short life.

    All claims must match exactly. A claim that is a list must contain the value. A name such as
    /kubernetes.io/namespace means a nested claim. email counts only if it is verified.

    The rights are those of `kvp2p token create`, but * in a title matches any text. A token gets
    the namespaces that match when its owner signs in.

    Your token becomes the parent. The rule inherits its expiry, addresses and rates.

    Examples:
      kvp2p trust add ci --issuer https://token.actions.githubusercontent.com \
          --write 'config-*' --claim repository_id=123456 --claim ref=refs/heads/main
      kvp2p trust add staff --issuer https://login.example.com --client-id kvp2p \
          --scope 'openid email groups' --claim groups=ops -p admin
    """
    rights = options.rights_fields(
        permission=permission,
        read=read,
        write=write,
        write_only=write_only,
        evaluate=evaluate,
        admin=admin,
        write_prefix=write_prefix,
    )
    lifetime_s = parse_bounded_duration_s(
        "--lifetime", lifetime, limits.SIGN_IN_SECONDS_MIN, limits.SIGN_IN_SECONDS_MAX
    )
    request = TrustRequest(
        **rights,
        name=name,
        issuer=issuer,
        claims=_parse_claims(claim),
        audience=audience,
        account=account,
        prefixes=prefix,
        lifetime_s=lifetime_s or limits.SIGN_IN_SECONDS_DEFAULT,
        tokens_max=tokens_max,
        keys=_text_of(jwks_file) if jwks_file else None,
        issuer_ca=_text_of(issuer_ca_file) if issuer_ca_file else None,
        client_id=client_id,
        client_secret=_text_of(client_secret_file) if client_secret_file else None,
        scope=scope,
    )
    rule = session.ask(TrustInfo, "POST", "/trust", request)
    options.warn_of_open_prefixes(options.prefixes_in(rights, prefix))
    _warn_of_lost_authors(session)
    if session.as_json:
        print_json(rule)
        return
    life = format_duration(1_000 * rule.lifetime_s)
    say(f"Added the rule {name}. Its tokens live for {life}, with {format_rule_rights(rule)}.")
    if rule.expires_at is not None:
        say(f"Warning: the rule expires with your own token, at {moment(rule.expires_at)}.")
    if client_id:
        say(f"To sign in: kvp2p login {name}")
    else:
        say(f"A JWT needs the audience {rule.audience}.")
        say(f"To sign in: kvp2p login {name} --jwt-file FILE")


def _warn_of_lost_authors(session: Session) -> None:
    with suppress(Failure):  # the rule exists, so the command must not fail
        reports = ask_members(session)
        if names := [each.name for each in reports if each.status and each.status.keeps_no_authors]:
            say(
                f"Warning: the history cannot name who writes through {listed(names)}, because no "
                "audit file has these writes. Remove signed_in_bytes_max from kvp2p.toml there."
            )


def _parse_claims(texts: list[str]) -> dict[str, str]:
    claims = {}
    for text in texts:
        name, _, value = text.partition("=")
        if not (name and value):
            usage(f"invalid --claim {text[:80]!r}; write NAME=VALUE, as in groups=ops")
        if name in claims:
            usage(f"the claim {name[:80]} is named twice; for a second value, add a second rule")
        claims[name] = value
    return claims


def _text_of(file: Path) -> str:
    with open_input(file) as stream:
        content = stream.read(limits.INLINE_VALUE_BYTES_MAX + 1)
    if not content.strip() or len(content) > limits.INLINE_VALUE_BYTES_MAX:
        usage(f"{stream.name} must have 1 to {limits.INLINE_VALUE_BYTES_MAX} bytes")
    return content.decode("utf-8-sig", "replace").strip()


@with_session
def list_rules(session: Session) -> None:
    """List the trust rules, and count their live tokens. --json also shows all other settings.

    Example:
      kvp2p trust list
    """
    document = session.ask(TrustList, "GET", "/trust")
    if session.as_json:
        print_json(document)
        return
    rows = [
        (
            rule.name + ", expired" * (0 < (rule.expires_at or 0) <= time.time()),
            str(rule.live_tokens),
            rule.issuer,
            f"{format_claims(rule)} -> {format_rule_rights(rule)}",
        )
        for rule in document.rules
    ]
    print_table(("RULE", "TOKENS", "ISSUER", "CLAIMS AND RIGHTS"), rows, folds="CLAIMS AND RIGHTS")
    if not rows:
        say("The cluster has no trust rules. To add one: kvp2p trust add --help")


@with_session
def set_keys(
    session: Session,
    name: _Name,
    file: Annotated[Path, Argument(help="The key set; - is stdin.", parser=file_or_dash)],
) -> None:
    """Replace the keys of a rule that was added with --jwks-file. Its tokens stay.

    Run it when the issuer has added a key, and again when it has withdrawn the old one.

    Example:
      kubectl get --raw /openid/v1/jwks | kvp2p trust set-keys pods -
    """
    session.api("PUT", f"/trust/{quote(name, safe='')}/keys", TrustKeysRequest(_text_of(file)))
    report(session, {"rule": name}, f"The rule {name} now accepts only these keys.")


@with_session
def sign_out(
    session: Session,
    subject: Annotated[str, Argument(help="The person or job, such as ben@example.com.")],
) -> None:
    """Revoke all tokens of a person or a job, with all tokens and rules that they have created.

    Use a name that your provider sends, in any letter case: an email address, a user name or
    the claim sub. If several people have this name, all of them are signed out.

    First remove the person at your provider. Otherwise they can sign in again.

    Machines and object stores that these tokens have added go on. This command lists them.

    Example:
      kvp2p trust sign-out ben@example.com
    """
    try:
        result = session.ask(SignedOut, "POST", "/sign-out", SignOutRequest(subject))
    except Failure as failure:
        if failure.code == "route_not_found":
            failure.advice = "Ask a member that runs this release of kvp2p."
        elif failure.code == "token_not_found":
            failure.advice = "Try the claim sub. `kvp2p token list --signed-in` shows who has one."
        raise
    if session.as_json:
        print_json(result)
        return
    subjects = sorted({token.subject for token in result.revoked}) or [subject]
    owners = some_of(subjects, len(subjects))
    say(escaped(f"Revoked {counted(len(result.revoked), 'token')} of {owners}."))
    if result.rules:
        say(f"These trust rules have ended with them: {listed(result.rules)}.")
    for token in result.revoked:
        for line in describe_left(token.access_left, token.id):
            say(line)


@with_session
def remove(session: Session, name: _Name, yes: Yes = False) -> None:
    """Remove a rule. Its tokens end at once, with all tokens and rules that they have created.

    Machines and object stores that they have added go on. This command lists them.

    Example:
      kvp2p trust remove ci
    """
    rules = session.ask(TrustList, "GET", "/trust", linearizable=True).rules
    rule_id = next((rule.id for rule in rules if rule.name == name), None)
    if not yes:
        confirm(f"Remove the rule {name!r}, and end all its tokens?", "nothing was removed")
    session.api("DELETE", f"/trust/{quote(name, safe='')}")
    grants = [] if rule_id is None else grants_left_by(session, rule_id)
    if session.as_json:
        print_json({"removed": name, "access_left": grants})
        return
    say(escaped(f"Removed the rule {name}, with its tokens."))
    for line in describe_left(grants, rule_id or ""):
        say(line)
