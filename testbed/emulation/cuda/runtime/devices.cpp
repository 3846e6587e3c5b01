// The cards' properties, errors and the log.
#include <stdarg.h>
#include <unistd.h>

#include <string>
#include <utility>

#include "runtime.h"

using namespace emu;

namespace {
thread_local int last_error;

FILE *open_log() {
    const char *folder = getenv("EMULATED_CUDA_LOGS");
    return folder ? fopen((folder + ("/" + std::to_string(getpid()))).c_str(), "ae") : nullptr;
}

int answer(int *result, int value) {
    *result = value;
    return cudaSuccess;
}
}  // namespace

void emu::log_event(const char *format, ...) {
    static FILE *file = open_log();
    if (!file) return;
    va_list values;
    va_start(values, format);
    vfprintf(file, format, values);
    va_end(values);
    fputc('\n', file);
    fflush(file);
}

void emu::fail(const char *format, ...) {
    va_list values;
    va_start(values, format);
    fprintf(stderr, "CUDA error in %s: ", running);
    vfprintf(stderr, format, values);
    fputc('\n', stderr);
    abort();
}

// The stubs of build.py jump here.
extern "C" void abort_as_left_out(const char *name) { fail("%s is left out of this build", name); }

int emu::refuse(int error) {
    log_event("error %s", cudaGetErrorString(error));
    return last_error = error;
}

// A context takes hundreds of MB of a real card, in each process.
void emu::need_context() {
    static bool exists[MAX_CARDS];
    if (!std::exchange(exists[current_card], true)) log_event("context %d", current_card);
}

const char *cudaGetErrorString(int error) {
    static const char *texts[] = {
        "no error", "invalid argument", "out of memory", "invalid configuration argument", "invalid resource handle",
        "operation not permitted when stream is capturing", "the graph was not updated", "memory is already mapped",
    };
    return texts[error];
}

int cuGetErrorString(int error, const char **text) {
    *text = cudaGetErrorString(error);
    return cudaSuccess;
}

int cudaSetDevice(int index) {
    current_card = index;
    need_context();
    return cudaSuccess;
}

int cudaGetDeviceProperties(cudaDeviceProp *properties, int index) {
    *properties = {
        .name = "NVIDIA GeForce RTX 3060 (emulated)",
        .totalGlobalMem = CAPACITY,
        .sharedMemPerBlock = 48 << 10,
        .sharedMemPerBlockOptin = MAX_SHARED_BYTES,
        .major = __CUDA_ARCH__ / 100,
        .minor = __CUDA_ARCH__ / 10 % 10,
        .multiProcessorCount = 28,
        .warpSize = warpSize,
        .pciBusID = index + 1,
    };
    return cudaSuccess;
}

int cudaDeviceGetPCIBusId(char *id, int size, int index) {
    snprintf(id, size, "0000:%02x:00.0", index + 1);
    return cudaSuccess;
}

int cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }
int cudaRuntimeGetVersion(int *version) { return answer(version, CUDART_VERSION); }
int cudaGetDeviceCount(int *count) { return answer(count, CARDS); }
int cudaGetDevice(int *index) { return answer(index, current_card); }
int cudaDeviceGetAttribute(int *has_cooperative_launches, int, int) { return answer(has_cooperative_launches, false); }
int cudaDeviceCanAccessPeer(int *can, int, int) { return answer(can, false); }
int cudaFuncGetAttributes(cudaFuncAttributes *found, const void *) { return answer(&found->ptxVersion, __CUDA_ARCH__ / 10); }
int cuDeviceGet(int *device, int index) { return answer(device, index); }
int cuDeviceGetAttribute(int *has_virtual_memory, int, int) { return answer(has_virtual_memory, true); }
