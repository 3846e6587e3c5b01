"""Downloads behind proxies and own certificates, with refused tokens, and onto a drive without locks."""

import errno
import gc
import os
import socket
import sys

import pytest
from huggingface_hub import close_session, constants, file_download

from dsd_core.errors import DsdError, ModelNotFound, ModelUnavailable
from dsd_core.system.proxies import proxy_for
from dsd_engine.loader.find import find_model
from dsd_engine.weights.downloaded_bytes import DOWNLOADED
from dsd_engine.weights.hub.remote import HubRepository
from dsd_launcher.upgrade.steps import UpgradeFailed, run_step
from dsd_node.llama_setup.download import fetch_assets
from dsd_node.llama_setup.errors import DownloadFailed
from tests.engine.weights.gguf.hub import REPOSITORY, serving
from tests.engine.weights.gguf.small_model import write_model
from tests.engine.weights.gguf.test_hub import span_file
from tests.engine.weights.hub.socks_server import socks_server
from tests.node.llama_setup.release_server import CPU, TAG, release_server

MODEL, TOKEN = f"{REPOSITORY}:Q4_0", "hf_opensesame"


@pytest.fixture(autouse=True)
def hub(tmp_path, monkeypatch, caplog):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", constants.HF_HUB_DISABLE_XET)
    caplog.set_level("DEBUG", "dsd_engine")
    (directory := tmp_path / "repository").mkdir()
    write_model(directory / "small-Q4_0.gguf", kind=2)
    (directory / "config.json").write_text("{}")
    with serving(directory, tmp_path / "home", monkeypatch) as hub:
        yield hub
    assert "sesame" not in "".join(record.getMessage() for record in caplog.get_records("call"))


@pytest.fixture
def socks():
    with socks_server() as server:
        yield server
        close_session()


@pytest.fixture
def closed():
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{port.getsockname()[1]}"


def start():
    return span_file(find_model(MODEL), range(2)).read_bytes()


def fetch():
    return HubRepository.find(REPOSITORY).fetch("config.json").read_text()


def test_a_whole_file_counts_as_traffic_once(hub):
    before = DOWNLOADED.total
    assert fetch() == fetch() == "{}"
    assert DOWNLOADED.total - before == len("{}")


def refusal(kind, action=start):
    with pytest.raises(DsdError) as refused:
        action()
    assert type(refused.value) is kind
    assert "sesame" not in str(refused.value)
    return str(refused.value)


@pytest.mark.sampled("core")
@pytest.mark.parametrize("scheme", ["socks", "socks5", "socks5h"])
@pytest.mark.parametrize("variable", ["ALL_PROXY", "http_proxy"])
def test_every_request_goes_through_a_socks_proxy(hub, socks, monkeypatch, scheme, variable):
    socks.password = "open/sesame"
    monkeypatch.setenv(variable, f"{scheme}://mia:open%2Fsesame@{socks.address}/")
    assert start()
    assert len(socks.hosts) >= len(hub.lookups) + len(hub.requests) > 1
    socks.hosts.clear()
    assert fetch() == "{}"
    assert len(socks.hosts) >= 3, "the listing, and the file's HEAD and GET"


BROKEN = ["socks://{}", "socks5h://a:sesame@{}", "socks4://a:sesame@{}", "http://a:sesame/x@{}", "a:sesame@{}", "http://[{}"]


@pytest.mark.sampled("core")
@pytest.mark.parametrize("proxy", BROKEN)
def test_a_broken_proxy_is_named_and_stops_neither_an_exempt_hub_nor_a_stored_model(hub, closed, monkeypatch, proxy):
    monkeypatch.setenv("ALL_PROXY", proxy.format(closed))
    assert "ALL_PROXY" in refusal(ModelUnavailable)
    monkeypatch.setenv("no_proxy", "[::1],fe80::/10,127.0.0.0/8")
    weights, asked = start(), len(hub.lookups)
    monkeypatch.delenv("no_proxy")
    assert (start(), len(hub.lookups)) == (weights, asked)


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # httpcore leaves the socket of a failed handshake to the collector.
def test_a_proxy_that_refuses_the_password_or_speaks_another_protocol_is_named(socks, monkeypatch):
    socks.password = "other"
    for scheme in ("socks", "http"):
        monkeypatch.setenv("HTTP_PROXY", f"{scheme}://mia:sesame@{socks.address}")
        assert f"{socks.address} (" in refusal(ModelUnavailable)
    gc.collect()


@pytest.mark.parametrize(
    ("exempt", "is_direct"),
    [("*", True), ("a, *", True), (".b.test", True), ("*.b.test", True), ("https://a.b.test", True), ("c.test,::1", False)],
)
def test_no_proxy_is_read_in_its_usual_spellings(monkeypatch, exempt, is_direct):
    monkeypatch.setenv("ALL_PROXY", "socks4://127.0.0.1:1")
    monkeypatch.setenv("https_proxy", "127.0.0.1:2")
    monkeypatch.setenv("NO_PROXY", exempt)
    assert proxy_for("https://a.b.test/x") == (None if is_direct else ("HTTPS_PROXY", "http://127.0.0.1:2"))


def test_setup_downloads_through_a_socks_proxy_and_names_a_dead_one(socks, closed, tmp_path, monkeypatch):
    with release_server(tmp_path) as server:
        server.archives[CPU] = b"archive"
        monkeypatch.setenv("SSL_CERT_FILE", server.environment["SSL_CERT_FILE"])
        monkeypatch.setenv("ALL_PROXY", f"socks://{socks.address}")
        assert (list(fetch_assets(f"{server.url}/tags/{TAG}")), socks.hosts) == ([CPU], ["127.0.0.1"])
        monkeypatch.setenv("ALL_PROXY", f"socks://mia:sesame@{closed}")
        assert "check the proxy and ALL_PROXY" in refusal(DownloadFailed, lambda: fetch_assets(f"{server.url}/tags/{TAG}"))


def test_an_upgrades_git_speaks_socks_5_and_its_errors_show_no_password(hub, socks, monkeypatch):
    socks.password = "sesame"
    monkeypatch.setenv("ALL_PROXY", f"socks://mia:sesame@{socks.address}")
    refusal(UpgradeFailed, lambda: run_step("fetch", "git", "ls-remote", f"{constants.ENDPOINT}/none"))
    assert socks.hosts
    echo = "import os, sys; sys.exit(os.environ['ALL_PROXY'])"
    assert f"socks5h://{socks.address}" in refusal(UpgradeFailed, lambda: run_step("fetch", sys.executable, "-c", echo))


def test_an_unknown_certificate_or_a_missing_file_of_them_names_the_variable(tmp_path, monkeypatch):
    with release_server(tmp_path) as server:
        monkeypatch.setattr(constants, "ENDPOINT", server.url)
        assert "is not trusted" in (text := refusal(ModelUnavailable))
        assert "set SSL_CERT_FILE" in text
        close_session()
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "missing.pem"))
        assert "correct SSL_CERT_FILE" in refusal(ModelUnavailable)


def test_an_expired_token_is_named_and_a_cached_listing_is_used(hub, monkeypatch, caplog):
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    expired = (401, {"X-Error-Message": "Invalid credentials in Authorization header"})
    hub.refusals = [expired]
    assert "the hub refuses the token (401 Invalid credentials" in refusal(ModelNotFound)
    shape, hub.refusals = find_model(MODEL).shape, [expired]
    assert find_model(MODEL).shape == shape
    assert "the hub refuses the token" in caplog.text


def test_a_token_without_the_right_to_a_file_gets_the_hubs_reason(hub, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    repository, model = HubRepository.find(REPOSITORY), find_model(MODEL)
    hub.refusals = [(403, {"X-Error-Message": f"Enable gated repositories for {TOKEN}"})] * 9
    for action in (lambda: repository.fetch("config.json"), lambda: span_file(model, range(2))):
        assert "(403 Enable gated repositories for (a token)); give HF_TOKEN the right" in refusal(ModelNotFound, action)


@pytest.mark.parametrize("token", [f"“{TOKEN}”", f"{TOKEN}\v."])
def test_a_malformed_token_is_not_printed_and_a_stored_model_starts(monkeypatch, token):
    monkeypatch.setenv("HF_TOKEN", token)
    assert "has a character that no token has" in refusal(ModelNotFound)
    monkeypatch.delenv("HF_TOKEN")
    weights = start()
    monkeypatch.setenv("HF_TOKEN", token)
    assert start() == weights


@pytest.mark.parametrize("number", [errno.ENOLCK, errno.EOPNOTSUPP])
def test_a_drive_without_locks_stores_spans_and_whole_files(monkeypatch, caplog, number):
    def refuse(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(pytest.importorskip("fcntl"), "flock", refuse)
    monkeypatch.setattr(file_download, "WeakFileLock", file_download.WeakFileLock)
    assert start() == start()
    assert fetch() == "{}"
    assert "waiting for another process" not in caplog.text
