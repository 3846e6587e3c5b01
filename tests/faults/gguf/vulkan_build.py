"""Builds llama.cpp 1.0's Vulkan backend for Mesa's software driver, in minutes instead of an hour.

Its source is changed in two places, which leave its graphs, fusions and submissions as they are (`EDITS`). Like the virtual
GPU, the result is a library that links to llama.cpp's and adds a device, so it can take that one's place in DSD_LLAMA_LIBRARY.
"""

import subprocess
from functools import partial
from pathlib import Path

from dsd_engine.llama_cpp.native import library
from tests.faults.builds import built_once
from tests.faults.gguf.source_build import ggml_source
from tests.faults.software_gpu import vulkan_tools

SHADER_LOADER = Path(__file__).with_name("vulkan_shaders.h")
EDITS = {
    "    vk::ShaderModuleCreateInfo shader_module_create_info({}, spv_size,": """
    const std::string shader = compiled_shader(spv_data, spv_size);
    spv_data = shader.data();
    spv_size = shader.size();
""",
    "    // Spin (w/pause) waiting for the graph to finish executing.": """
    (void) ctx->device->device.waitForFences({ ctx->fence }, true, UINT64_MAX);
""",
}
"""The code to insert before two lines: a shader is compiled on first use, and the host leaves its core to the driver."""
DEFERRED_GLSLC = """#!/bin/sh
stage=$1 target=$2 source=$3 output=$5
shift 5
printf '%s\\0' "$stage" "$target" "$source" -o - "$@" -O0 -Dunroll=dont_unroll > "$output.args"
printf %s "$output" > "$output"
"""
"""Takes glslc's place, and leaves its arguments for `vulkan_shaders.h`. Optimising and unrolling would take minutes."""
REGISTRATION = """
void *ggml_backend_vk_reg(void);
void ggml_backend_register(void *);
__attribute__((constructor)) static void add_vulkan(void) { ggml_backend_register(ggml_backend_vk_reg()); }
"""


def with_vulkan(llama_cpp: Path, folder: Path) -> Path:
    """Return a new library in `folder` that is the build `llama_cpp` of 1.0 with the Vulkan backend."""
    tools, source = vulkan_tools(), ggml_source()
    recipe = library.SOURCE_PACKAGE, EDITS, DEFERRED_GLSLC, SHADER_LOADER.read_text(), tools
    objects = built_once("ggml-vulkan", recipe, partial(_compile, source, tools)).glob("*.o")
    backend, combined = folder / "libggml-vulkan.so", folder / "libllama-vulkan.so"
    linked = [*llama_cpp.parent.glob("libggml*.so"), f"-Wl,-rpath,{llama_cpp.parent}"]
    _run("c++", "-shared", *objects, *linked, tools / "lib/libvulkan.so", f"-Wl,-rpath,{tools / 'lib'}", "-o", backend)
    (registration := folder / "registration.c").write_text(REGISTRATION)
    _run("cc", "-shared", "-fPIC", registration, "-Wl,--no-as-needed", backend, llama_cpp, *linked, "-o", combined)
    return combined


def _compile(ggml: Path, tools: Path, directory: Path) -> None:
    vulkan = ggml / "src" / "ggml-vulkan"
    _generate_shaders(vulkan / "vulkan-shaders", directory)
    text = (vulkan / "ggml-vulkan.cpp").read_text()
    for line, inserted in EDITS.items():
        assert text.count(line) == 1, line
        text = text.replace(line, inserted + line)
    # As one unit, Vulkan's large headers are compiled only once.
    text += "".join(f'\n#include "{part.name}"' for part in sorted(vulkan.glob("ggml-vulkan-*.cpp")))
    (directory / "backend.cpp").write_text(text)
    defines = "NDEBUG", "GGML_SHARED", "GGML_BACKEND_SHARED", "GGML_BACKEND_BUILD", f'GLSLC="{tools / "bin/glslc"}"'
    includes = directory, vulkan, ggml / "include", ggml / "src", tools / "include"
    options = [*(f"-D{each}" for each in defines), *(f"-I{each}" for each in includes), "-include", SHADER_LOADER]
    _run("c++", "-std=c++17", "-fPIC", "-fvisibility=hidden", *options, "-c", "backend.cpp", "shaders.cpp", cwd=directory)


def _generate_shaders(shaders: Path, directory: Path) -> None:
    """Write `shaders.cpp` and its header with llama.cpp's own generator."""
    generator, glslc, generated = directory / "generator", directory / "deferred_glslc", directory / "shaders"
    _run("c++", "-std=c++17", "-pthread", shaders / "vulkan-shaders-gen.cpp", "-o", generator)
    glslc.write_text(DEFERRED_GLSLC)
    glslc.chmod(0o755)
    generate = generator, "--output-dir", generated, "--target-hpp", directory / "ggml-vulkan-shaders.hpp"
    _run(*generate)
    for shader in shaders.glob("*.comp"):
        _run(*generate, "--glslc", glslc, "--source", shader, "--target-cpp", generated / f"{shader.name}.cpp")
    lines = (line for part in sorted(generated.glob("*.cpp")) for line in part.read_text().splitlines())
    definitions = [line for line in lines if not line.startswith("#include")]
    (directory / "shaders.cpp").write_text("\n".join(['#include "ggml-vulkan-shaders.hpp"', *definitions]))


def _run(*command: str | Path, cwd: Path | None = None) -> None:
    subprocess.run(command, cwd=cwd, check=True)
