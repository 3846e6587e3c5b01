"""The environment variables that decide which node runs, with their paths made absolute.

A service starts without the shell's variables, and in another directory. `tests/launcher/test_service_variables.py` fails if
the source reads a variable that is missing here.
"""

import os
import re
from collections.abc import Mapping

from dsd_engine.weights.hub.names import absolute_name

PREFIXES = (
    *("DSD_", "HF_", "HUGGINGFACE_", "HUGGING_FACE_", "TRANSFORMERS_", "TOKENIZERS_", "OTEL_", "GRPC_"),
    *("GGML_", "LLAMA_", "TORCH_", "PYTORCH_", "TRITON_", "OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_"),
    *("CUDA_", "CUBLAS_", "CUDNN_", "NVIDIA_", "__NV_", "__GL_"),  # NVIDIA
    *("HIP_", "HIPBLASLT_", "ROCR_", "ROCM_", "ROCBLAS_", "HSA_", "AMD_", "GPU_"),  # AMD
    *("ONEAPI_", "SYCL_", "ZE_", "ZES_", "UR_", "OCL_"),  # Intel, and OpenCL
    *("VK_", "__VK_", "MESA_", "RADV_", "ANV_", "MTL_", "METAL_"),  # Vulkan and Metal
)
NAMES = frozenset({
    *("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"),
    *("LD_PRELOAD", "GLIBC_TUNABLES", "DRI_PRIME"),
})  # fmt: skip
PATHS = frozenset({
    *("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME", "APPDATA", "LOCALAPPDATA", "TMPDIR"),
    *("HF_HOME", "HF_HUB_CACHE", "HF_XET_CACHE", "HF_ASSETS_CACHE", "HF_MODULES_CACHE", "HF_TOKEN_PATH"),
    *("HUGGINGFACE_HUB_CACHE", "TRANSFORMERS_CACHE", "LLAMA_CACHE", "OLLAMA_MODELS", "TORCH_HOME", "TRITON_CACHE_DIR"),
    *("CONDA_PREFIX", "CUDA_HOME", "CUDA_PATH", "CUDA_CACHE_PATH", "ROCM_PATH", "HIP_PATH", "ROCBLAS_TENSILE_LIBPATH"),
    *("GGML_BACKEND_PATH", "GGML_METAL_PATH_RESOURCES", "MESA_SHADER_CACHE_DIR", "__GL_SHADER_DISK_CACHE_PATH"),
    *("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "OTEL_EXPORTER_OTLP_CERTIFICATE"),
    *("DSD_DATA_DIR", "DSD_API_KEYS", "DSD_LLAMA_LIBRARY"),
})  # fmt: skip
"""Each of these variables names one file or directory, which need not exist yet."""
PATH_LISTS = frozenset({
    *("PATH", "PYTHONPATH", "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "DYLD_FALLBACK_LIBRARY_PATH", "SSL_CERT_DIR"),
    *("VK_ICD_FILENAMES", "VK_DRIVER_FILES", "VK_ADD_DRIVER_FILES", "VK_LAYER_PATH", "OCL_ICD_FILENAMES"),
})  # fmt: skip
NAMES_OR_PATHS = frozenset({"DSD_MODEL", "DSD_DRAFTER", "DSD_DRAFT_HEAD", "DSD_CHAT_TEMPLATE", "DSD_MMPROJ"})
"""Each of these variables is a path only if that exists, and otherwise a name on the hub or one of KEYWORDS."""
KEYWORDS = ("auto", "off", "none")
FOREIGN_SECRET = re.compile(r"(?!DSD_|HF_|HUGGING|OTEL_).*_(KEY|TOKEN|SECRET|PASSWORD)")
"""Other programs' credentials share prefixes with the libraries, as NVIDIA_API_KEY does."""


def service_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that a service needs, with values that hold in any working directory."""
    return {name: _absolute(name, value) for name, value in environment.items() if is_carried(name)}


def is_carried(name: str) -> bool:
    """Return whether the service gets a variable. The proxies' names count in either case."""
    has_prefix = name.startswith(PREFIXES) and not FOREIGN_SECRET.fullmatch(name)
    return has_prefix or name.upper() in NAMES or name in PATHS or name in PATH_LISTS


def _absolute(name: str, value: str) -> str:
    if name in PATHS:
        return _absolute_path(value)
    if name in PATH_LISTS:
        return os.pathsep.join(map(_absolute_path, value.split(os.pathsep)))
    if name == "LD_PRELOAD":  # The linker searches for a name without a slash.
        return re.sub(r"[^\s:]*/[^\s:]*", lambda library: _absolute_path(library[0]), value)
    if name in NAMES_OR_PATHS and value not in KEYWORDS:
        return absolute_name(value) or value
    return value


def _absolute_path(path: str) -> str:
    """An empty value means the default, and the reader itself expands `~`, `$ORIGIN` or `%NAME%`."""
    if not path or path.startswith(("~", "$", "%")):
        return path
    return os.path.join(os.getcwd(), path)
