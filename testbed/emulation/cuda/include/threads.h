// What a kernel needs to be launched, and its threads to work together.
#pragma once
#include "types.h"

// They are constant for a thread. runtime/fibers.cpp writes them under other names.
extern const uint3 threadIdx, blockIdx, blockDim, gridDim;
constexpr int warpSize = 32;

namespace emu {
struct Stream;
struct Launch { dim3 grid, block; size_t shared_bytes; Stream *stream; };
using Thread = void (*)(const void *arguments);

struct Operands { void *out[4]; uint64_t in[6]; };
// An operation of a whole warp. A lane that does not take part is null.
using Collective = void(Operands *const *lanes);
Collective shuffle, ballot, reduce_add, butterfly_sum, butterfly_max, movmatrix;
template <bool transposed> void ldmatrix(Operands *const *lanes);
template <class Sum, class Factor, int k> void mma(Operands *const *lanes);

extern char shared_memory[];
[[noreturn]] void fail(const char *format, ...);
void barrier();
// Waits for the warp's other lanes, and runs the operation once.
void collective(Collective *operation, Operands &&operands);
// `address` identifies the kernel if the launch knows it only by a variable, and is null otherwise.
void enqueue(const char *name, const void *address, const Launch &, Thread, const void *arguments, size_t size);

inline Launch config(dim3 grid, dim3 block, size_t shared_bytes = 0, Stream *stream = nullptr) {
    return {grid, block, shared_bytes, stream};
}

// translation.py turns `kernel<<<...>>>(...)` into this call. As on a GPU, the arguments are copied now.
template <class Kernel, class... Arguments>
void launch(const char *name, const void *address, const Launch &launch, Kernel kernel, Arguments... arguments) {
    auto thread = [=] { kernel(arguments...); };
    enqueue(name, address, launch, [](const void *copy) { (*(const decltype(thread) *)copy)(); }, &thread, sizeof thread);
}

template <class T> inline T exchange(unsigned mask, Collective *operation, T value, uint64_t argument = 0) {
    if (mask != ~0u) fail("a warp operation has a partial mask");
    uint64_t result;
    collective(operation, {{&result}, {bits<uint64_t>(value), argument}});
    return bits<T>(result);
}

inline int lane() { return ((threadIdx.z * blockDim.y + threadIdx.y) * blockDim.x + threadIdx.x) % warpSize; }
}  // namespace emu

inline void __syncthreads() { emu::barrier(); }
inline unsigned __ballot_sync(unsigned mask, int vote) { return emu::exchange(mask, emu::ballot, vote); }
inline void __syncwarp() { __ballot_sync(~0u, 0); }
inline int __any_sync(unsigned mask, int vote) { return __ballot_sync(mask, vote) != 0; }
inline int __all_sync(unsigned mask, int vote) { return __ballot_sync(mask, !vote) == 0; }
inline int __reduce_add_sync(unsigned mask, int x) { return emu::exchange(mask, emu::reduce_add, x); }

template <class T> inline T __shfl_sync(unsigned mask, T x, int from, int width = warpSize) {
    return emu::exchange(mask, emu::shuffle, x, (emu::lane() & -width) | (from & (width - 1)));
}
template <class T> inline T __shfl_up_sync(unsigned mask, T x, int delta, int width = warpSize) {
    return __shfl_sync(mask, x, emu::lane() % width < delta ? emu::lane() : emu::lane() - delta, width);
}
template <class T> inline T __shfl_xor_sync(unsigned mask, T x, int flip, int width = warpSize) {
    const int from = emu::lane() ^ flip;
    return __shfl_sync(mask, x, from > (emu::lane() | (width - 1)) ? emu::lane() : from);
}

// The card reports that it has no cooperative launches.
namespace cooperative_groups {
struct grid_group { void sync() const { emu::fail("a grid cannot be synchronised"); } };
inline grid_group this_grid() { return {}; }
}  // namespace cooperative_groups
