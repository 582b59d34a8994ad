"""Mirrors in real Django, under gunicorn with gevent. There, all threads are greenlets."""

import json
import os
import signal
import site
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kvp2p import Client
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import DJANGO, installed
from tests.documents.pages import ROOT
from tests.programs import is_listening, running_program
from tests.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

PATCH = "from gevent import monkey; monkey.patch_all()"
APPLICATION = """
import functools, os, sys
sys.path += os.environ["LIBRARIES"].split(os.pathsep)

import kvp2p
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import JsonResponse
from django.urls import path

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={"default": database})
client = kvp2p.Client()
at_import = client.mirror(os.environ["SPACE"])
at_first_request = functools.cache(lambda: client.mirror(os.environ["SPACE"]))

def prices(request):
    with connection.cursor() as cursor:
        cursor.execute("select 6 * 7")
        (answer,) = cursor.fetchone()
    mirrors = (at_import, at_first_request())
    return JsonResponse([answer, *(mirror.get("price").decode() for mirror in mirrors)], safe=False)

urlpatterns = [path("", prices)]
application = get_wsgi_application()
"""


def page(port: int) -> object:
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    try:
        connection.request("GET", "/")
        response = connection.getresponse()
        assert response.status == 200
        return json.load(response)
    finally:
        connection.close()


# With --preload, the first mirror begins before the fork. Django itself then needs the early patch.
@pytest.mark.parametrize(
    ("options", "head"), [((), ""), (("--preload",), PATCH)], ids=["plain", "preload"]
)
@pytest.mark.parametrize("scheme", ["http", "https"])  # gevent has its own class of TLS sockets
def test_queries_work_and_two_mirrors_stay_current(
    cluster: Cluster,
    admin: Client,
    space: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    options: tuple[str, ...],
    head: str,
    scheme: str,
) -> None:
    monkeypatch.setenv("KVP2P_URL", cluster.urls[0].replace("http", scheme, 1))
    monkeypatch.setenv("KVP2P_CA_FILE", cluster.node("n1").ca_file)
    admin.put(space, "price", "0")
    (tmp_path / "shop.py").write_text(head + APPLICATION)
    (port,) = choose_ports(1)
    libraries = os.pathsep.join([str(ROOT), *site.getsitepackages()])
    gunicorn = (f"{installed(DJANGO)}/bin/python", "-m", "gunicorn", "-k", "gevent", *options)
    with running_program(
        [*gunicorn, "--bind", f"127.0.0.1:{port}", "shop"],
        is_ready=partial(is_listening, port),
        ending=signal.SIGTERM,  # after SIGKILL, its worker would stay for a while
        cwd=tmp_path,
        env=os.environ | {"LIBRARIES": libraries, "SPACE": space, "HOME": str(tmp_path)},
    ) as server:
        assert page(port) == [42, "0", "0"]
        for price in "123":
            admin.put(space, "price", price)
            wait_until(partial(lambda new: page(port) == [42, new, new], price))
    assert server.returncode == 0
