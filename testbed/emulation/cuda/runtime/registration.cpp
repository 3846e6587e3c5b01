// Adds the cards to ggml's devices as soon as this library is loaded.
#include <dlfcn.h>

#include <filesystem>

#include "ggml-cuda.h"
#include "runtime.h"

// DSD looks for further backends only if ggml has none. So the CPU's must come first, if the build has it as a separate library.
static bool register_backends() {
    if (Dl_info ggml; !ggml_backend_dev_count() && dladdr((void *)ggml_backend_register, &ggml))
        ggml_backend_load_all_from_path(std::filesystem::path(ggml.dli_fname).parent_path().c_str());
    ggml_backend_register(ggml_backend_cuda_reg());
    return true;
}

static const bool are_registered = register_backends();
