"""`kvp2p import`: copy keys from a directory, a file, or a namespace at Cloudflare.

Each source has its own options here, and its own function in `tools/bulk/`.
"""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from kvp2p.cli.options.directories import Exclude, Include
from kvp2p.cli.options.files import SaveOld, file_or_dash
from kvp2p.cli.options.keys import Namespace, Prefix
from kvp2p.cli.options.wait import Site, Timeout, Waits, wait_options
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import DryRun, Yes, with_session
from kvp2p.tools.bulk.formats.entries import DumpFormat
from kvp2p.tools.bulk.import_run import ImportOptions, import_directory, import_file
from kvp2p.tools.bulk.writes import PARALLEL_DEFAULT
from kvp2p.tools.failures import usage
from kvp2p.tools.session import Session
from kvp2p.tools.standard_streams import DASH


@dataclass(frozen=True)
class _OfFile:
    """The options for a file."""

    dump_format: Annotated[
        DumpFormat, Option("--format", help="The program that wrote the file.")
    ] = DumpFormat.KVP2P
    leases: Annotated[
        str | None,
        Option(metavar="skip|keep|SECONDS", help="What to do with etcd's keys with a lease."),
    ] = None


@dataclass(frozen=True)
class _OfDirectory:
    """The options for a directory."""

    exclude: Exclude = None
    include: Include = None


@dataclass(frozen=True)
class _OfCloudflare:
    """The options for a namespace at Cloudflare."""

    is_exact: Annotated[
        bool, Option("--exact", help="From Cloudflare: read singly, and keep byte order marks.")
    ] = False
    continues: Annotated[
        bool, Option("--continue", help="From Cloudflare: continue an unfinished --replace.")
    ] = False
    overwrites: Annotated[
        bool,
        Option("--overwrite", help="From Cloudflare: go on although others have written here."),
    ] = False


@dataclass(frozen=True)
class _OfChange:
    """The options that say how the keys of any source are written."""

    replaces: Annotated[
        bool, Option("--replace", help="Also delete the keys that the file lacks.")
    ] = False
    old_values_file: SaveOld = None
    is_dry_run: DryRun = False
    fails_on_difference: Annotated[
        bool, Option("--exit-code", help="With --dry-run: exit with 1 if a key differs.")
    ] = False
    yes: Yes = False
    waits: Waits = False
    site: Site = None
    timeout: Timeout = None


@with_session
def import_keys(
    session: Session,
    *,
    namespace: Namespace,
    file: Annotated[
        Path | None,
        Argument(
            parser=file_or_dash,
            metavar="FILE",
            help="Directory or file; - is stdin.",
        ),
    ] = None,
    of_file: _OfFile,
    from_cloudflare: Annotated[
        str | None,
        Option(metavar="NAMESPACE_ID", help="Read a namespace at Cloudflare, instead of a file."),
    ] = None,
    of_cloudflare: _OfCloudflare,
    parallel: Annotated[
        int, Option(help="Requests in flight: batches, or large values.", min=1, max=64)
    ] = PARALLEL_DEFAULT,
    prefix: Prefix = "",
    of_directory: _OfDirectory,
    change: _OfChange,
) -> None:
    """Copy keys from a directory, a file, or a Cloudflare namespace.

    Only keys that differ in value, metadata, headers or expiry are written. --dry-run shows them.
    An entry with expiration_ttl always differs. A token that may not read writes all entries.
    Up to 256 changes with 192 KiB together are one atomic write: all are stored, or none.
    During a larger import, a reserved key makes `kvp2p sync` wait.

    In a directory, each path is a key, and its name gives the content type. .git and links that
    leave the directory are never read. --dry-run prints a diff. If git ignores some of the files,
    such as .env, the command refuses until --exclude or --include decides about each. In a
    directory that git ignores as a whole, such as dist, all files are published.

    A flat JSON object has a key in each field: {"theme": "dark", "port": 8080}.

    The format kvp2p is also Cloudflare's bulk format: an array of objects with these fields.
      key             required
      value           required; a string
      base64          true if the value is encoded in base64
      metadata        any JSON
      headers         content-type, content-encoding and cache-control; Cloudflare lacks this field
      expiration      unix time in seconds; an entry that has expired counts as absent
      expiration_ttl  seconds; overrides expiration

    Two more fields delete keys, after a question. Cloudflare lacks them.
      delete             true, in place of a value
      delete_if_expired  true: if the entry has expired, delete its key and do not skip it

    The format consul is the output of `consul kv export`. Flags other than 0 become the metadata
    {"flags": N}.

    The format etcd is the output of `etcdctl get -w json`. It does not say when a lease ends. So
    keys with a lease need --leases: skip them, keep them for ever, or let them expire in SECONDS.

    The format flagd is a JSON file of flag definitions. Each flag becomes a key, and contains the
    $evaluators that it uses.

    The format env is a .env file with lines of NAME=VALUE, without variables such as $HOME. Here
    --prefix is put before each name, as `kvp2p run --prefix` removes it.

    --replace also deletes the keys that the file lacks; --prefix limits this to one prefix. The
    command asks before it deletes keys, and deletes them only after all entries are stored.
    It never deletes the key of a link or a lease that was skipped, or one that --exclude matches.

    --replace refuses an input that has no value to store. If the history cannot hold the values
    that an import replaces or deletes, it needs --save-old.

    The whole file is checked and sorted before the first write. That needs up to twice its size in
    TMPDIR, and 100 bytes for each key.

    --from-cloudflare needs CLOUDFLARE_API_TOKEN and CLOUDFLARE_ACCOUNT_ID, as wrangler does. It
    copies 100 keys at a time, within the limit of Cloudflare's API. If it is interrupted, the same
    command continues. For the cut-over, add --replace, which reads all keys again. It refuses a
    namespace that others have written to. See docs/guides/use/move-from-cloudflare.md.

    Examples:
      kvp2p import settings ./config --replace
      kvp2p import settings ./config --replace --dry-run --exit-code
      kvp2p import settings ./config --replace --exclude .env --include '*.min.js'
      kvp2p import settings dump.json
      kvp2p import settings dump.json --replace --dry-run
      kvp2p import prices prices.json --wait --timeout 300
      kvp2p export settings | kvp2p import copy -
      consul kv export app/ | kvp2p import settings - --format consul
      etcdctl get --prefix /app/ -w json | kvp2p import settings - --format etcd
      kvp2p import features flags.flagd.json --format flagd
      kvp2p import settings .env --format env --prefix env/
      kvp2p import sessions --from-cloudflare 0f2ac74b498b48028cb68387c421e279
    """
    if (file is None) == (from_cloudflare is None):
        usage("give either a FILE or --from-cloudflare ID")
    # `is_dir` may raise
    is_directory = file is not None and file != DASH and os.path.isdir(file)  # noqa: PTH112
    if of_file != _OfFile() and (file is None or is_directory):
        why = f"{file} is a directory; " if is_directory else ""
        usage(f"{why}--format and --leases are only for a file")
    if of_directory != _OfDirectory() and not is_directory:
        usage("--exclude and --include are only for a directory")
    if of_cloudflare != _OfCloudflare() and file is not None:
        usage("--exact, --continue and --overwrite are only for --from-cloudflare")
    options = _import_options(change, prefix, parallel)
    if file is None:
        from kvp2p.tools.bulk.from_cloudflare.move import import_from_cloudflare

        assert from_cloudflare is not None
        import_from_cloudflare(session, namespace, from_cloudflare, options, **vars(of_cloudflare))
    elif is_directory:
        import_directory(session, namespace, file, options, **vars(of_directory))
    else:
        import_file(session, namespace, file, options, **vars(of_file))


def _import_options(change: _OfChange, prefix: str, parallel: int) -> ImportOptions:
    if change.fails_on_difference and not change.is_dry_run:
        usage("--exit-code is only for --dry-run")
    return ImportOptions(
        prefix=prefix,
        replaces=change.replaces,
        is_dry_run=change.is_dry_run,
        fails_on_difference=change.fails_on_difference,
        yes=change.yes,
        parallel=parallel,
        old_values_file=change.old_values_file,
        wait=wait_options(change.site, change.timeout, waits=change.waits),
    )
