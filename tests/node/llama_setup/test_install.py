"""The decisions of `dsd-node setup`, against a local release server. The libraries and the self-test are stand-ins.

tests/faults/install/test_setup.py runs real ones.
"""

import errno
import hashlib
import logging
import os
import re
import shlex
import sys
from contextlib import closing, nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from dsd_core.errors import StorageFull, UsageError
from dsd_core.system.install_command import install_command
from dsd_engine.llama_cpp.native import backend_libraries, installed_build, library
from dsd_engine.llama_cpp.native.installed_build import RELEASE_TAGS, Record, read_record, write_record
from dsd_engine.weights.retention.lease import Lease
from dsd_node.commands import setup as command
from dsd_node.llama_setup import build_status, glibc, hardware, install, release, self_test, wheel_comparison
from dsd_node.llama_setup.errors import BuildUnusable, DownloadFailed
from dsd_node.llama_setup.self_test import Outcome
from tests.node.llama_setup.release_server import CPU, CUDA, CUDART, METAL, TAG, VULKAN, release_server, tar_of
from tests.ports import free_port

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux trusts the test's certificate by SSL_CERT_FILE")


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """An x86-64 machine with an NVIDIA GPU, on which every build passes unless `outcomes` names its backend."""
    machine = SimpleNamespace(vendors=["NVIDIA"], outcomes={}, libc=("glibc", "2.39"))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.delenv(library.VARIABLE, raising=False)
    monkeypatch.setattr("dsd_core.cli.logs.configure", lambda **options: None)
    monkeypatch.setattr(release.platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(hardware.platform, "libc_ver", lambda: machine.libc)
    monkeypatch.setattr(hardware, "gpu_vendors", lambda: machine.vendors)
    monkeypatch.setattr(build_status, "gpu_vendors", lambda: machine.vendors)
    monkeypatch.setattr(hardware, "cuda_driver", lambda: hardware.CudaDriver((12, 8), ((8, 9),)))
    monkeypatch.setattr(wheel_comparison, "gpus_of", lambda path: [])
    monkeypatch.setattr(build_status, "gpus_of", lambda path: [])
    monkeypatch.setattr(self_test, "run_in_child", lambda path, *_: machine.outcomes.get(path.read_text(), Outcome(True, "ok")))
    return machine


@pytest.fixture
def server(machine, tmp_path, monkeypatch):
    with release_server(tmp_path) as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        server.archives = {
            VULKAN: tar_of({"libllama.so": "libllama.so.0", "libllama.so.0": b"vulkan", "rpc-server": b""}),
            CUDA: tar_of({"libllama.so": b"cuda"}),
            CUDART: tar_of({"libcudart.so.12": b"", "libcublas.so.12": b""}, "cudart/"),
        }
        yield server


def setup(*options):
    """Return the output, or raise the command's error."""
    arguments = ["--releases", os.environ["DSD_RELEASES"], *options]
    return CliRunner().invoke(command.setup, arguments, catch_exceptions=False).output


def files():
    return {path: path.is_file() and path.read_bytes() for path in installed_build.root().rglob("*")}


def test_nvidia_gets_cuda_with_its_runtime_libraries(server):
    output = setup("--yes")
    assert server.downloads == [CUDA, CUDART]
    assert output.index(CUDART) < output.index("Installed")
    names = {path.name for path in read_record().library.parent.iterdir()}
    assert names == {"libllama.so", "libcudart.so.12", "libcublas.so.12"}


@pytest.mark.parametrize("vendor", ["AMD", "Intel"])
def test_other_vendors_get_vulkan(vendor, server, machine):
    machine.vendors = [vendor]
    setup("--yes")
    assert (server.downloads, read_record().library.read_text()) == ([VULKAN], "vulkan")


@pytest.fixture
def github(server, monkeypatch):
    """The server in GitHub's place, and a lock file that has only its Vulkan archive."""
    body = server.archives[VULKAN]
    locked = {VULKAN: {"size": len(body), "sha256": hashlib.sha256(body).hexdigest()}}
    monkeypatch.setattr(release, "LOCK", replace(release.LOCK, archives=locked))
    monkeypatch.setattr(release, "GITHUB_DOWNLOADS", f"{server.url}/download")
    monkeypatch.setattr(install, "GITHUB_API", f"{server.url}/tags")
    monkeypatch.delenv("DSD_RELEASES")  # A mirror is trusted instead of the lock file.
    return server


def test_a_locked_archive_needs_no_request_to_the_api_and_another_one_does(github):
    CliRunner().invoke(command.setup, ["--backend", "vulkan"], catch_exceptions=False)
    assert (github.listed, github.downloads, read_record().backend) == ([], [VULKAN], "vulkan")
    CliRunner().invoke(command.setup, ["--backend", "cuda"], catch_exceptions=False)
    assert (github.listed, read_record().backend) == ([TAG], "cuda")


@pytest.mark.parametrize(
    ("wrong", "cause"),
    [({"sha256": "0" * 64}, "does not match"), ({"size": 9}, "is larger than expected"), ({"size": 9999}, "ended after")],
)
def test_an_archive_that_differs_from_the_lock_file_is_refused_with_a_remedy_that_works(wrong, cause, github):
    release.LOCK.archives[VULKAN].update(wrong)
    with pytest.raises(DownloadFailed, match=cause) as refusal:
        CliRunner().invoke(command.setup, ["--backend", "vulkan"], catch_exceptions=False)
    assert read_record() == Record()
    advised = str(refusal.value).split("`")[1].split()
    CliRunner().invoke(command.setup, ["--backend", "vulkan", *advised], catch_exceptions=False)
    assert (github.listed, read_record().backend) == ([TAG], "vulkan")


def test_a_mac_that_has_chosen_the_cpu_is_told_how_to_get_the_preferred_release(server, machine, monkeypatch):
    for module in (install, release):
        monkeypatch.setattr(module, "sys", SimpleNamespace(platform="darwin", stdin=None))
    machine.vendors = []
    with pytest.raises(BuildUnusable, match=r"is not installed; compile llama\.cpp, as "):
        setup("--no-wheel")

    monkeypatch.setattr(release.platform, "machine", lambda: "arm64")
    machine.vendors, server.archives = ["Apple"], {METAL: tar_of({"libllama.so": b"metal"})}
    with pytest.raises(BuildUnusable) as refusal:
        setup("--backend", "cpu", "--no-wheel")
    setup(*str(refusal.value).split("`")[1].removeprefix("dsd setup").split())
    assert (read_record().tag, read_record().backend) == (TAG, "metal")


def test_a_build_with_another_layout_leaves_the_working_one_and_is_not_blamed_on_the_driver(server, machine):
    setup("--backend", "vulkan")
    before = files()
    machine.outcomes["cuda"] = Outcome(False, f"it has another layout of ggml_backend, {library.UNSUPPORTED}")
    with pytest.raises(BuildUnusable, match=r"; leave --releases out, or update DSD$"):
        setup("--backend", "cuda")
    assert files() == before


@pytest.fixture
def gpu_wheel(machine, monkeypatch, tmp_path):
    (tmp_path / "wheel.so").write_text("wheel")
    monkeypatch.setattr(library, "packaged_libraries", lambda: [tmp_path / "wheel.so"])
    monkeypatch.setattr(wheel_comparison, "gpus_of", lambda path: ["a GPU"])


@pytest.fixture
def mac(server, machine, gpu_wheel, monkeypatch):
    machine.vendors, server.archives[METAL] = ["Apple"], tar_of({"libllama.so": b"metal"})
    monkeypatch.setattr(release.Target, "of_this_machine", lambda: release.Target("macos", "arm64"))


@pytest.mark.usefixtures("mac")
@pytest.mark.parametrize(("speedup", "tag"), [(1.2, TAG), (0.92, TAG), (0.9, "")])
def test_a_mac_gets_1_0_unasked_unless_it_is_over_a_tenth_slower(speedup, tag, server, machine):
    machine.outcomes["metal"] = Outcome(True, "ok", speedup=speedup)
    last_line = setup().splitlines()[-1]
    assert (server.downloads, read_record().tag) == ([METAL], tag)
    assert ("The bundled build stays in use" in last_line and "over a tenth slower" in last_line) == (not tag)
    setup("--no-wheel")
    assert read_record().tag == TAG
    assert "nothing to download" in setup(), "a later measurement does not undo the choice"


@pytest.mark.usefixtures("mac")
def test_a_correct_build_that_cannot_be_timed_is_installed_and_says_so(monkeypatch):
    monkeypatch.setattr(wheel_comparison, "run_in_child", lambda path, device: Outcome(False, "the GPU is full"))
    assert "could not be timed against the bundled build (the GPU is full)" in setup().splitlines()[-1]
    assert read_record().tag == TAG


@pytest.mark.usefixtures("mac")
def test_a_mac_does_not_trade_its_wheel_for_an_earlier_release_that_is_no_faster(server, machine):
    server.archives[METAL.replace(TAG, RELEASE_TAGS[1])] = tar_of({"libllama.so": b"earlier"})
    machine.outcomes = {"metal": Outcome(False, "wrong", is_faulty=True), "earlier": Outcome(True, "ok", speedup=0.99)}
    assert "no faster than the bundled build" in setup()
    assert read_record() == Record()


@pytest.mark.parametrize("kind", ["mac", "cpu_only", "a GPU"])
@pytest.mark.parametrize("fault", ["failed", "cut", "tampered"])
def test_a_bad_download_leaves_the_wheel_and_one_line_that_says_so(kind, fault, server, request):
    server.status = 500 if fault == "failed" else 200
    server.in_transit = lambda body: body[:50] if fault == "cut" else body[::-1]
    if kind == "a GPU":
        with pytest.raises(DownloadFailed) as raised:
            setup()
        lines = str(raised.value).splitlines()
    else:
        request.getfixturevalue(kind)
        lines = setup().splitlines()
    [line] = [line for line in lines if "bundled build" in line]
    assert re.search("[Tt]he bundled build stays in use", line)
    assert {"failed": "HTTP 500", "cut": "ended after 50", "tampered": "SHA-256"}[fault] in line
    assert (read_record(), [path for path in files() if path.is_dir()]) == (Record(), [])


@pytest.mark.usefixtures("gpu_wheel")
def test_a_saved_backend_stands_although_the_wheel_is_faster(server, machine):
    machine.outcomes["vulkan"] = Outcome(True, "ok", speedup=0.5)
    setup("--backend", "vulkan")
    setup()
    assert (server.downloads, read_record().choice, read_record().backend) == ([VULKAN], "vulkan", "vulkan")


@pytest.fixture
def cpu_only(server, machine):
    machine.vendors, server.archives[CPU] = [], tar_of({"libllama.so": b"cpu"})


@pytest.mark.usefixtures("cpu_only")
@pytest.mark.parametrize("speedup", [1.5, 0.92])
def test_a_cpu_gets_1_0_unasked_if_it_is_nearly_as_fast(speedup, server, machine):
    machine.outcomes["cpu"] = Outcome(True, "ok", speedup=speedup)
    setup()
    assert (server.downloads, read_record().tag, read_record().backend) == ([CPU], TAG, "cpu")


@pytest.mark.usefixtures("cpu_only")
def test_a_faster_cpu_build_is_kept_until_it_fails(server, machine):
    machine.outcomes["cpu"] = Outcome(True, "ok", speedup=1.1)
    setup("--yes")
    assert (read_record().library.read_text(), build_status.unused_gpu()) == ("cpu", None)
    machine.outcomes["cpu"] = Outcome(True, "ok", speedup=0.9)
    assert "nothing to download" in setup("--backend", "cpu")
    assert (server.downloads, read_record().backend, read_record().choice) == ([CPU], "cpu", "cpu")
    machine.outcomes["cpu"] = Outcome(False, "GLIBC_2.38 not found")
    setup("--yes")
    assert read_record() == Record("cpu")


@pytest.mark.usefixtures("cpu_only")
@pytest.mark.parametrize(
    ("outcome", "cause"),
    [
        (Outcome(True, "0.9 times", speedup=0.9), "it is over a tenth slower than the bundled build (0.9 times)"),
        (Outcome(False, "its logits differ", is_faulty=True), "its logits differ"),
        (None, "answered with HTTP 500"),
    ],
)
def test_a_cpu_build_that_is_slower_wrong_or_unreachable_is_one_line_and_no_error(outcome, cause, server, machine):
    machine.outcomes["cpu"], server.status = outcome, 200 if outcome else 500
    line = setup("--yes").splitlines()[-1]
    assert (line.startswith("The cpu build is not installed: "), cause in line) == (True, True)
    assert [path.name for path in files()] == ["setup.lock"]


@pytest.mark.usefixtures("cpu_only")
def test_no_wheel_takes_a_slower_build_but_not_a_wrong_one(machine):
    machine.outcomes["cpu"] = Outcome(False, "its logits differ", is_faulty=True)
    with pytest.raises(BuildUnusable, match="its logits differ"):
        setup("--yes", "--no-wheel")
    machine.outcomes["cpu"] = Outcome(True, "ok", speedup=0.9)
    setup("--yes", "--no-wheel")
    assert read_record().backend == "cpu"


@pytest.mark.usefixtures("cpu_only")
def test_the_cpu_build_serves_until_the_gpu_works(server, machine, monkeypatch):
    machine.vendors, machine.outcomes["vulkan"] = ["AMD"], Outcome(False, "no driver")
    with pytest.raises(BuildUnusable, match="no driver"):
        setup("--yes")
    monkeypatch.setattr(build_status, "preferred_library", lambda candidates: candidates[0])
    monkeypatch.setattr(build_status, "load_error", lambda path: "")
    assert read_record().backend == "cpu"
    assert build_status.unused_gpu() == "the AMD GPU is unused: the installed llama.cpp finds none; run dsd setup"
    machine.outcomes.clear()
    setup("--yes")
    machine.vendors = []
    setup("--yes")
    assert (server.downloads, read_record().backend) == ([VULKAN, CPU, VULKAN], "vulkan")


def test_a_working_build_of_an_earlier_release_gives_way_only_to_a_working_one(server, machine):
    setup("--yes")
    write_record(old := replace(read_record(), tag=RELEASE_TAGS[1]))
    old.library.write_text("earlier cuda")
    machine.outcomes["cuda"] = Outcome(False, "no kernel image")
    assert f"It stays in use, because {TAG} cannot be installed: no kernel image." in setup("--yes")
    with pytest.raises(BuildUnusable, match=f"{TAG} is not installed"):
        setup("--yes", "--no-wheel")
    assert read_record() == old
    machine.outcomes.clear()
    setup("--yes")
    assert (read_record().tag, old.library.exists()) == (TAG, False)


def test_a_dry_run_names_the_downloads_and_changes_nothing(server):
    assert f"MB  {server.url}/download/{CUDART}" in setup("--dry-run")
    assert (server.downloads, installed_build.root().exists()) == ([], False)


@pytest.fixture
def large_cuda(server, monkeypatch):
    monkeypatch.setattr(install, "MAX_UNASKED_BYTES", len(server.archives[VULKAN]))


@pytest.mark.usefixtures("large_cuda")
@pytest.mark.parametrize(("answers", "downloads"), [([""], [CUDA, CUDART]), (["n", "y"], [VULKAN]), (["n", "n"], [])])
def test_a_terminal_is_asked_for_each_download(answers, downloads, server, monkeypatch):
    remaining = iter(answers)
    monkeypatch.setattr(install, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
    monkeypatch.setattr("builtins.input", lambda prompt: next(remaining))
    setup()
    assert (server.downloads, list(remaining)) == (downloads, [])


@pytest.mark.usefixtures("large_cuda")
def test_without_a_terminal_a_small_build_stands_in_for_a_large_one(server):
    needs_consent = "no terminal to confirm the download; run dsd setup --yes"
    with pytest.raises(UsageError, match=needs_consent):
        setup("--backend", "cuda")
    assert needs_consent in setup()
    assert (server.downloads, read_record().backend) == ([VULKAN], "vulkan")
    setup("--yes")
    assert read_record().backend == "cuda"


@pytest.mark.usefixtures("large_cuda")
def test_no_stand_in_replaces_a_cuda_build_whose_gpu_is_busy(server, machine):
    setup("--yes")
    machine.outcomes["cuda"] = Outcome(False, "the GPU is full")
    with pytest.raises(UsageError, match="no terminal"):
        setup()
    assert (server.downloads, read_record().library.read_text()) == ([CUDA, CUDART], "cuda")


@pytest.mark.usefixtures("large_cuda")
def test_an_unattended_server_without_a_vulkan_driver_gets_the_cpu_build(server, machine):
    server.archives[CPU], machine.outcomes["vulkan"] = tar_of({"libllama.so": b"cpu"}), Outcome(False, "no driver")
    with pytest.raises(UsageError, match="run dsd setup --yes"):
        setup()
    assert (server.downloads, read_record().backend) == ([VULKAN, CPU], "cpu")


def test_vulkan_replaces_a_cuda_build_that_fails_its_self_test(server, machine):
    machine.outcomes["cuda"] = Outcome(False, "no kernel image")
    assert "The cuda build cannot be used: no kernel image." in setup("--yes")
    assert [path.name for path in installed_build.root().iterdir() if path.is_dir()] == [read_record().directory]
    with pytest.raises(BuildUnusable, match="no kernel image"):
        setup("--yes", "--backend", "cuda")
    assert (read_record().backend, read_record().choice) == ("vulkan", "auto")


@pytest.mark.parametrize("lacks", ["the release", "the listed file", "the runtime"])
def test_the_next_release_is_taken_if_the_first_lacks_an_archive(lacks, server):
    later = {name.replace(TAG, RELEASE_TAGS[1]): server.archives[name] for name in (CUDA, CUDART)}
    server.archives |= later
    server.missing = {"the release": {TAG}, "the listed file": {CUDART}}.get(lacks, set())
    if lacks == "the runtime":
        del server.archives[CUDART]
    assert setup("--yes").count("Trying the next release") == 1
    assert server.downloads[-2:] == list(later)
    assert (read_record().tag, read_record().backend, build_status.outdated_build()) == (RELEASE_TAGS[1], "cuda", None)
    assert [path.name for path in installed_build.root().iterdir() if path.is_dir()] == [read_record().directory]
    assert "It stays in use" in setup("--yes")


def test_an_old_card_under_an_old_driver_goes_straight_to_vulkan(server, monkeypatch):
    monkeypatch.setattr(hardware, "cuda_driver", lambda: hardware.CudaDriver((12, 2), ((6, 1),)))
    assert "needs 12.8, which came with driver 570." in setup("--yes")
    assert server.downloads == [VULKAN]


@pytest.mark.parametrize(("libc", "downloads"), [(("glibc", "2.37"), [VULKAN]), (("glibc", "2.38"), [CUDA, CUDART])])
def test_cuda_archives_are_downloaded_only_for_a_glibc_that_can_load_them(libc, downloads, server, machine):
    machine.libc = libc
    output = setup("--yes")
    assert (server.downloads, "need glibc 2.38, and this system has 2.37" in output) == (downloads, downloads == [VULKAN])


@pytest.mark.parametrize("has_vulkan", [False, True])
def test_on_ubuntu_22_04_the_advice_leads_to_the_cuda_wheel(has_vulkan, server, machine, request):
    machine.libc, machine.outcomes["vulkan"] = ("glibc", "2.35"), Outcome(has_vulkan, "the driver lists no GPU")
    try:
        said = setup("--yes")
    except BuildUnusable as error:
        said = str(error)
        assert not has_vulkan
        assert "driver" not in said
    installing, next_command = map(shlex.split, re.findall("`(.*?)`", said))
    assert installing[-3:] == ["--index-url", glibc.CUDA_WHEEL_INDEX, library.REQUIREMENT]
    request.getfixturevalue("gpu_wheel")
    machine.outcomes["vulkan"] = replace(machine.outcomes["vulkan"], speedup=0.7)
    assert next_command[:2] == ["dsd", "setup"]
    assert "The bundled build stays in use, and runs on the GPU" in setup(*next_command[2:])
    assert (read_record(), CUDA in server.downloads) == (Record(), False)


def test_a_glibc_too_old_for_the_cuda_wheel_is_not_sent_to_it(server, machine):
    machine.libc = ("glibc", "2.31")
    with pytest.raises(BuildUnusable, match=r"this system has 2\.31; compile llama\.cpp, [^;]*$"):
        setup("--yes", "--backend", "cuda")
    assert server.downloads == []


@pytest.mark.parametrize(
    ("vendors", "version", "settings"),
    [([], "2.36", []), (["NVIDIA"], "2.35", ["CMAKE_ARGS=-DGGML_CUDA=on"])],
    ids=["Raspberry Pi OS 12", "JetPack 6"],
)
def test_an_older_arm_system_downloads_nothing_and_is_told_once_how_to_compile(
    vendors, version, settings, server, machine, monkeypatch, capsys
):
    monkeypatch.setattr(release.platform, "machine", lambda: "aarch64")
    machine.vendors, machine.libc = vendors, ("glibc", version)
    with pytest.raises(BuildUnusable) if vendors else nullcontext() as refusal:
        install.SetupRun(None, os.environ["DSD_RELEASES"], yes=True, dry_run=False).run()
    said = capsys.readouterr().out + (str(refusal.value) if refusal else "")
    [advised] = map(shlex.split, re.findall("`(.*?)`", said))
    assert advised == [*settings, *shlex.split(install_command(library.SOURCE_PACKAGE))]
    assert f"Arm archives need glibc 2.38, and this system has {version}" in said
    assert (server.listed, server.downloads, library.VARIABLE in said) == ([], [], True)


def test_an_arm_system_with_a_recent_glibc_gets_its_archive(server, machine, monkeypatch):
    monkeypatch.setattr(release.platform, "machine", lambda: "aarch64")
    machine.vendors, machine.libc = ["AMD"], ("glibc", "2.38")
    name = VULKAN.replace("x64", "arm64")
    server.archives[name] = server.archives[VULKAN]
    setup("--yes")
    assert server.downloads == [name]


@pytest.fixture
def earlier_vulkan(server, machine):
    """The names of the earlier releases' archives, on a machine where that of llama.cpp 1.0 gives wrong results."""
    names = [VULKAN.replace(TAG, tag) for tag in RELEASE_TAGS[1:]]
    server.archives |= dict.fromkeys(names, tar_of({"libllama.so": b"earlier"}))
    machine.vendors, machine.outcomes["vulkan"] = ["AMD"], Outcome(False, "differ by 90%", is_faulty=True)
    return names


def test_an_earlier_release_replaces_a_faulty_one(server, earlier_vulkan):
    assert f"because {TAG} fails its self-test: differ by 90%" in setup("--yes")
    assert (server.downloads, read_record().tag) == ([VULKAN, earlier_vulkan[0]], RELEASE_TAGS[1])


@pytest.mark.parametrize(("case", "downloads"), [("both are faulty", 2), ("no driver", 1), ("1.0 is wanted", 1)])
def test_earlier_releases_are_not_downloaded_in_vain(case, downloads, server, machine, earlier_vulkan):
    machine.outcomes["earlier"] = machine.outcomes["vulkan"] = Outcome(False, case, is_faulty=case != "no driver")
    with pytest.raises(BuildUnusable, match=case):
        setup("--yes", "--backend", "vulkan", *(["--no-wheel"] if case == "1.0 is wanted" else []))
    assert server.downloads == [VULKAN, earlier_vulkan[0]][:downloads]


@pytest.mark.parametrize("blocked", ["libllama.so", "libggml-vulkan.so"])
def test_a_dll_that_windows_blocks_is_not_blamed_on_the_driver(blocked, server, machine, monkeypatch, tmp_path):
    def refuse(path):
        error = OSError("Eine Anwendungssteuerungsrichtlinie hat diese Datei blockiert")
        error.winerror = 4551
        raise error

    named = r"Smart App Control.*4551\)?; turn it off in Windows Security[^;]*$"
    setup("--yes")
    (tmp_path / blocked).touch()
    with monkeypatch.context() as windows:
        windows.setattr("ctypes.CDLL", refuse)
        with pytest.raises(UsageError, match=named) as at_loading:
            library.open_library(tmp_path / "libllama.so")
        cause = next(iter(backend_libraries.load_errors(tmp_path)), at_loading.value.cause)
    machine.outcomes["vulkan"] = Outcome(False, cause)
    with pytest.raises(BuildUnusable, match=named):
        setup("--yes", "--backend", "vulkan")
    monkeypatch.setattr(build_status, "preferred_library", lambda candidates: candidates[0])
    monkeypatch.setattr(build_status, "load_error", lambda path: cause)
    assert re.search(named, build_status.unused_gpu())


def test_vulkan_is_taken_if_no_release_has_cuda(server):
    del server.archives[CUDA]
    setup("--yes")
    assert server.downloads == [VULKAN]


def test_rocm_is_offered_for_amd_and_installed_on_request(server, machine):
    machine.vendors, rocm = ["AMD"], VULKAN.replace("vulkan", "rocm-10.0")
    server.archives[rocm] = tar_of({"libllama.so": b"rocm"})
    assert "dsd setup --backend rocm" in setup("--yes")
    machine.outcomes["rocm"] = Outcome(False, "libhipblas.so.3: cannot open shared object file")
    with pytest.raises(BuildUnusable, match=r"libhipblas.*; install the ROCm version"):
        setup("--yes", "--backend", "rocm")
    assert read_record().backend == "vulkan"
    machine.outcomes.clear()
    setup("--yes", "--backend", "rocm")
    assert (server.downloads[-1], read_record().library.read_text()) == (rocm, "rocm")


def test_a_working_build_is_kept_without_the_network(server):
    setup("--yes")
    before, server.status = files(), 500
    assert "nothing to download" in setup("--yes")
    assert files() == before


def test_a_build_that_starts_to_give_wrong_results_is_withdrawn(server, machine):
    setup("--yes", "--backend", "vulkan")
    machine.outcomes["vulkan"] = Outcome(False, "differ by 90%", is_faulty=True)
    with pytest.raises(BuildUnusable, match="differ by 90%"):
        setup("--yes")
    assert read_record().library is None


def test_the_choice_of_the_cpu_outlasts_later_runs_and_silences_the_warning(server):
    setup("--yes")
    setup("--backend", "cpu")
    setup("--yes")
    assert (read_record(), build_status.unused_gpu()) == (Record("cpu"), None)
    assert not any(path.is_dir() for path in files())
    setup("--yes", "--backend", "auto")
    assert read_record().backend == "cuda"


def test_an_upgrade_replaces_an_older_release_and_spares_it_while_it_is_in_use(server):
    setup("--yes")
    write_record(old := replace(read_record(), tag="b1"))
    assert build_status.outdated_build().endswith(f"b1, and DSD is made for {TAG}; run dsd setup")
    with closing(Lease.take(old.library.with_name(installed_build.LOCK_NAME), alone=False)):
        assert "A running node or client keeps an earlier build" in setup("--yes")
    assert (old.library.exists(), read_record().tag, build_status.outdated_build()) == (True, TAG, None)
    setup("--yes")
    assert (old.library.exists(), read_record().library.exists()) == (False, True)


def test_a_gpu_that_works_but_was_passed_over_is_not_blamed_on_its_driver(machine, monkeypatch):
    monkeypatch.setattr(build_status, "gpus_of", lambda path: ["vulkan"])
    assert build_status.unused_gpu() is None


def no_space(descriptor):
    raise OSError(errno.ENOSPC, "No space left on device")


FAULTS = {
    "no network": (DownloadFailed, "Connection refused"),
    "untrusted certificate": (DownloadFailed, "CERTIFICATE_VERIFY_FAILED"),
    "rate limit": (DownloadFailed, "HTTP 403; try again in an hour"),
    "no release": (BuildUnusable, "does not exist; choose another --backend, or update DSD"),
    "redirect to http": (DownloadFailed, "is not an HTTPS address"),
    "truncated": (DownloadFailed, r"ended after 50 of \d+ bytes"),
    "wrong checksum": (DownloadFailed, "does not match its published SHA-256"),
    "published truncated": (DownloadFailed, "is damaged"),
    "path outside": (DownloadFailed, "has a path outside its folder"),
    "link outside": (DownloadFailed, "has a path outside its folder"),
    "no library": (BuildUnusable, "has no libllama.so"),
    "full disk": (StorageFull, "are free; free disk space"),
    "disk fills up": (StorageFull, "No space left on device"),
    "no driver": (BuildUnusable, "libvulkan.so.1: cannot open"),
    "unknown platform": (UsageError, "no suitable build for linux on riscv64"),
    "second setup": (UsageError, "another dsd setup is running"),
}


@pytest.mark.sampled("commands")
@pytest.mark.parametrize("fault", FAULTS)
def test_a_failure_is_one_line_and_leaves_the_previous_install(fault, server, machine, monkeypatch, request):
    setup("--yes")
    before = files()
    match fault:
        case "no network":
            monkeypatch.setenv("DSD_RELEASES", f"https://127.0.0.1:{free_port()}")
        case "untrusted certificate":
            monkeypatch.delenv("SSL_CERT_FILE")
        case "rate limit":
            server.status = 403
        case "no release":
            server.missing = set(RELEASE_TAGS)
        case "redirect to http":
            server.storage_url = server.url.replace("https", "http")
        case "truncated":
            server.in_transit = lambda body: body[:50]
        case "wrong checksum":
            server.in_transit = lambda body: body[::-1]
        case "published truncated":
            server.archives[VULKAN] = tar_of({"libllama.so": os.urandom(99_999)})[:50_000]
        case "path outside":
            server.archives[VULKAN] = tar_of({"../../installed.json": b""})
        case "link outside":
            server.archives[VULKAN] = tar_of({"libllama.so": "../installed.json"})
        case "no library":
            server.archives[VULKAN] = tar_of({"LICENSE": b""})
        case "full disk":
            monkeypatch.setattr(install.shutil, "disk_usage", lambda path: SimpleNamespace(free=9))
        case "disk fills up":
            monkeypatch.setattr(os, "fsync", no_space)
        case "no driver":
            machine.outcomes["vulkan"] = Outcome(False, "libvulkan.so.1: cannot open shared object file")
        case "unknown platform":
            monkeypatch.setattr(release.platform, "machine", lambda: "riscv64")
        case "second setup":
            request.addfinalizer(Lease.try_take(installed_build.root() / "setup.lock").close)
    kind, cause = FAULTS[fault]
    with pytest.raises(kind, match=rf"\A.*{cause}.*\Z"):
        setup("--yes", "--backend", "vulkan")
    assert files() == before


@pytest.mark.parametrize("content", ["", "[]", '{"choice": "auto"}', "\xff"])
def test_a_damaged_record_means_no_build(content, machine):
    installed_build.root().mkdir(parents=True)
    (installed_build.root() / "installed.json").write_text(content, "latin-1")
    assert read_record() == Record()


def test_the_first_record_format_opens(machine):
    installed_build.root().mkdir(parents=True)
    stored = '{"choice": "auto", "tag": "b11549", "backend": "cuda", "directory": "b11549-cuda-0a1b2c3d"}'
    (installed_build.root() / "installed.json").write_text(stored)
    assert read_record().library == installed_build.root() / "b11549-cuda-0a1b2c3d" / "libllama.so"


@pytest.mark.parametrize(
    ("wanted", "device", "is_gguf", "says"),
    [
        ("auto", "cpu", True, ["the NVIDIA GPU is unused: the installed llama.cpp finds none; run dsd setup"]),
        ("auto", "cpu", False, ["the NVIDIA GPU is unused by PyTorch; run dsd setup, and serve a GGUF model"]),
        ("cpu", "cpu", True, []),
        ("auto", "cuda", True, []),
        ("auto", "cuda", False, []),
    ],
)
def test_a_node_warns_only_if_it_leaves_a_gpu_unused(wanted, device, is_gguf, says, machine, monkeypatch, caplog):
    monkeypatch.setattr(build_status, "load_error", lambda path: "")
    with caplog.at_level(logging.WARNING):
        build_status.warn_about_gpu.__wrapped__(wanted, device, is_gguf=is_gguf)
    assert caplog.messages == says
