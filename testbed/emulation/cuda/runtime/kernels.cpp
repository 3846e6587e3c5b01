// Checks a kernel's launch as the card would, and queues it.
#include <dlfcn.h>

#include <map>
#include <string>

#include "runtime.h"

using namespace emu;

namespace {
bool is_valid(const Launch &launch) {
    const auto [grid, block, shared_bytes, _] = launch;
    const size_t threads = size_t(block.x) * block.y * block.z;
    const bool is_empty = !grid.x || !grid.y || !grid.z || !threads;
    const bool grid_fits = grid.x <= INT_MAX && grid.y <= 65535 && grid.z <= 65535;
    const bool block_fits = threads <= 1024 && block.z <= 64 && shared_bytes <= MAX_SHARED_BYTES;
    return !is_empty && grid_fits && block_fits;
}

// Returns "@" and the kernel's offset in this library, for which `nm` has the name.
const char *name_of(const void *kernel) {
    static auto &names = *new std::map<const void *, std::string>;
    std::string &name = names[kernel];
    if (Dl_info library; name.empty() && dladdr(kernel, &library))
        name = "@" + std::to_string((char *)kernel - (char *)library.dli_fbase);
    return name.c_str();
}
}  // namespace

int emu::submit_kernel(Stream *stream, const char *name, std::function<void()> run) {
    log_event("%s %s", stream->capture ? "captured" : "kernel", name);
    return submit(stream, Kind::KERNEL, name, current_card, IS_DRY ? [] {} : std::move(run));
}

void emu::enqueue(const char *name, const void *address, const Launch &launch, Thread thread, const void *arguments, size_t size) {
    LOCKED;
    Stream *stream = resolve(launch.stream);
    if (!is_valid(launch)) return (void)refuse(cudaErrorInvalidConfiguration);
    if (stream->card != current_card) return (void)refuse(cudaErrorInvalidResourceHandle);
    std::vector<max_align_t> copy(size / sizeof(max_align_t) + 1);
    memcpy(copy.data(), arguments, size);
    submit_kernel(stream, address ? name_of(address) : name, [=] { run_grid(launch, thread, copy.data()); });
}
