"""Hooks for schemathesis: properties of this API that its document cannot express."""

import itertools
import re

import schemathesis

REQUEST_ID = "x-blixard-request"
IDS = itertools.count(1)


def is_stream(operation):
    """Returns true if the answer of an operation may never end."""
    content = operation.definition.raw["responses"].get("200", {}).get("content", {})
    return "application/x-ndjson" in content or operation.path == "/v1/vms/{name}/logs"


def without_body(answer, *_args, **_kwargs):
    """Drops the body of an answer, which may never end."""
    if answer.ok:
        answer._content = b""
        answer._content_consumed = True
        answer.close()


@schemathesis.hook
def before_call(_context, case, kwargs):
    if is_stream(case.operation):
        kwargs["hooks"] = {"response": without_body}
    # Each waiting search of the log would take five seconds.
    if case.operation.path == "/v1/logs" and (case.query or {}).get("wait") in (True, "true"):
        case.query["wait"] = "false"
    # A node would download from a generated URL, or from a publisher. It refuses a source that is neither.
    download = case.body.get("download") if isinstance(case.body, dict) else None
    if isinstance(download, dict) and isinstance(download.get("source"), str):
        download["source"] = "!" + download["source"].replace(":", "!")
    # An id belongs to one request. The generated ids repeat, and the API would reject nearly all of them.
    headers = case.headers or {}
    if re.fullmatch("[0-9a-fA-F]{32}", str(headers.get(REQUEST_ID, ""))):
        headers[REQUEST_ID] = f"{next(IDS):032x}"


@schemathesis.hook
def filter_body(_context, body):
    """Skips bodies that publish a host port twice, which a schema cannot forbid."""
    ports = body.get("publish") if isinstance(body, dict) else None
    if not isinstance(ports, list):
        return True
    hosts = [port.get("host_port") for port in ports if isinstance(port, dict)]
    return all(host not in hosts[:place] for place, host in enumerate(hosts))
