"""Explains why a request to an object store has failed.

Decides: the next step after each error, and whether the request is worth repeating.
Keeps true: a message is one printable line with the store's own words. It blames the network only
if the store has not answered, and names only settings of the store in the URL.
In and out: the text of an error of obstore in, which has no fields; a BucketError out.
"""

import html
import re
from typing import Final

from kvp2p.core.errors import BucketError, BucketRefused

DELETE: Final = "delete from"
_NOT_CONNECTED: Final = "connecting has timed out"
_WORDS_CHARS_MAX: Final = 160  # so the next step fits into ARCHIVE_PROBLEM_CHARS_MAX
_SETTINGS: Final = {
    "s3": {
        "credentials": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        "endpoint": "AWS_ENDPOINT_URL",
        "authority": "AWS_CA_BUNDLE",
    },
    "az": {
        "credentials": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
        "endpoint": "AZURE_STORAGE_ENDPOINT",
        "authority": "SSL_CERT_FILE",
    },
    "gs": {
        "credentials": "GOOGLE_SERVICE_ACCOUNT",
        "endpoint": "GOOGLE_BASE_URL",
        "authority": "SSL_CERT_FILE",
    },
}
_ALLOW_DELETES: Final = (
    "Allow these credentials to delete objects. An archive can do without: "
    "`kvp2p archive start --append-only`"
)
_MAKE_ROOM: Final = "Make room in the bucket, or raise its quota"
# Permanent errors. Each has a pattern that matches the verb and the cause, and the next step.
_DIRECTORY_REFUSALS: Final = (
    ("[Qq]uota exceeded|No space", _MAKE_ROOM),
    (f"^{DELETE}.*not permitted", _ALLOW_DELETES),
    ("Permission denied|Read-only", "Let the user of kvp2p write to this directory"),
)
_REFUSALS: Final = (
    ("cannot read the name", "Delete or rename the objects whose names begin like this"),
    ("NoSuchBucket|InvalidBucketName|ContainerNotFound", "Create the bucket, or correct the URL"),
    (
        "AuthorizationHeaderMalformed|PermanentRedirect|Received redirect|IllegalLocation",
        "Set AWS_REGION to the region of the bucket",
    ),
    ("RequestTimeTooSkewed", "Correct the clock of this machine"),
    ("[Qq]uota ?([Ee]xceeded|is reached)|No space|StorageFull|answer is 507", _MAKE_ROOM),
    (
        "^write.*answer is 400.*(Content-?M[Dd]5|x-amz-checksum)",
        "Set AWS_CHECKSUM_ALGORITHM=SHA256, which a bucket with Object Lock needs",
    ),
    (
        f"^{DELETE}.*(AccessDenied|PermissionMismatch|WORM|[Ii]mmutable|Locked|[Rr]etention)",
        _ALLOW_DELETES,
    ),
    (
        "answer is 40[13]|ExpiredToken|InvalidToken|latest/api/token|token request",
        "Check the credentials in the environment, such as {credentials}, and their rights",
    ),
    (
        r"answer is (40[045]|501)(?!.*RequestTimeout).*\n.*POST \S+\?delete",
        "If the store cannot delete several objects at once, set AWS_DISABLE_BULK_DELETE=true",
    ),
    ("UnknownIssuer", "Set {authority} to a PEM file with the certificate of its authority"),
    ("its certificate", "Check the certificate of the store, {authority} and {endpoint}"),
    ("InvalidUri", "Set {endpoint} to a URL such as https://HOST:PORT"),
    ("InvalidHeaderValue", "Remove the line breaks from the credentials in the environment"),
)


def explained(verb: str, url: str, text: str) -> BucketError:
    """Return the error for a text of obstore. `verb` is, for example, "write to" or DELETE."""
    head = " ".join(text.partition("\n\nDebug source")[0].split())
    cause = _cause(head, text)
    settings = _SETTINGS.get(url.partition(":")[0], {})
    what = f"cannot {verb} {url}: {cause}"
    facts = f"{verb} {cause}\n{head}"  # `.*` ends before the head, which has the bucket's name
    for pattern, advice in _REFUSALS if settings else _DIRECTORY_REFUSALS:
        if re.search(pattern, facts):
            return BucketRefused(f"{what}. {advice.format_map(settings)}")
    if not settings:
        advice = "Check the directory and its disk"
    elif re.match("the answer is (5(?!01)|408|429|InternalError|SlowDown)", cause):
        advice = "The object store has a fault, or is overloaded"
    elif cause.startswith("the answer"):
        advice = "Check the settings of the bucket, and {endpoint}"
    elif cause.startswith(("DNS", _NOT_CONNECTED)):
        advice = "Check DNS, the network and the endpoint ({endpoint})"
    else:
        advice = "Check the network and the endpoint ({endpoint})"
    return BucketError(f"{what}. {advice.format_map(settings)}")


def _cause(head: str, text: str) -> str:
    """Return what has happened. `head` is the text without the dump of obstore's error."""
    if name := re.search(r'^InvalidPath \{.*?path: "([^\n]*)",$', text, re.DOTALL | re.MULTILINE):
        return f'kvp2p cannot read the name "{_quoted(name[1])}", which another program has stored'
    if answer := re.search(r"status code: (\d+ [\w ]*):?(.*)", head):
        status, body = answer.groups()
        code = re.search(r"<Code>(\w{1,64})</Code>", body)
        message = re.search(r"<Message>(.*?)(RequestId:|</Message>)", body)
        words = message[1] if message else "" if code else re.sub(r"<[^<>]*>", " ", body)
        return _answer(f"{status} ({code[1]})" if code else status, html.unescape(words))
    # The answer to a delete of several objects is 200, and has an error for each of them.
    if refusal := re.search(r"request failed for key \S+ (.*) \(code: (\w{1,64})\)", head):
        return _answer(refusal[2], refusal[1])
    if certificate := re.search(r"InvalidCertificate\((?:\s*Other\w*\()*\s*(\w+)", text):
        return f"its certificate is not trusted ({certificate[1]})"
    if "latest/api/token" in head:
        return "no credentials were found"
    if lookup := re.search(r'failed to lookup address information: ([^"\n]+)', text):
        return f"DNS has failed ({_quoted(lookup[1])})"
    if "kind: Timeout" in text:
        return _NOT_CONNECTED if re.search(r"\(\s*Connect,", text) else "the request has timed out"
    system = re.search(r'\bmessage: "([^"\n]+)"', text)
    return _quoted(system[1] if system else head)


def _answer(kind: str, words: str) -> str:
    return f"the answer is {kind}" + (
        f': "{shown}"' if (shown := _quoted(words).rstrip(".")) else ""
    )


def _quoted(words: str) -> str:
    return "".join(filter(str.isprintable, " ".join(words.split())))[:_WORDS_CHARS_MAX]
