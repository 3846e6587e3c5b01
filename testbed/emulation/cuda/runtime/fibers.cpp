// Runs a kernel, one block after the other. A block's threads are fibers, which yield at barriers and at a warp's operations.
#include <sys/mman.h>
#include <xmmintrin.h>

#include "runtime.h"

using namespace emu;

uint3 thread_index, block_index, block_size, grid_size;  // build.py gives them CUDA's names too.
alignas(128) char emu::shared_memory[MAX_SHARED_BYTES + 1024];

// swapcontext would make a system call each time.
extern "C" void switch_stack(void **save, void *load);
asm(R"(
    .text
    .hidden switch_stack
switch_stack:
    push %rbp; push %rbx; push %r12; push %r13; push %r14; push %r15
    mov %rsp, (%rdi); mov %rsi, %rsp
    pop %r15; pop %r14; pop %r13; pop %r12; pop %rbx; pop %rbp
    ret
)");

namespace {
constexpr int MAX_THREADS = 1024, SAVED_REGISTERS = 6, BLOCK_ENDED = -1;
constexpr size_t STACK_BYTES = (256 << 10) + 320;  // The odd size spreads the stacks over the CPU's cache.
constexpr unsigned FLUSH_SUBNORMALS = 0x8040;      // as with nvcc's -use_fast_math

struct Fiber { void *stack; uint3 index; };
struct Warp {
    unsigned ready, in_collective, at_barrier;  // A bit for each lane. One that is in none has ended, or is running.
    Collective *operation;
    Operands *lanes[warpSize];
};
Fiber fibers[MAX_THREADS];
Warp warps[MAX_THREADS / warpSize];
int warp_count;
unsigned current;
void *host_stack;
Thread thread_body;
const void *thread_arguments;

void finish_collective(Warp &warp) {
    warp.operation(warp.lanes);
    memset(warp.lanes, 0, sizeof warp.lanes);
    warp.ready = warp.in_collective;
    warp.in_collective = 0;
}

// Returns whether any thread was waiting.
bool lift_barrier() {
    unsigned waiting = 0;
    for (int i = 0; i < warp_count; i++) {
        waiting |= warps[i].ready = warps[i].at_barrier;
        warps[i].at_barrier = 0;
    }
    return waiting;
}

// A warp goes on until it reaches a barrier.
inline int next_thread() {
    for (int index = current / warpSize;;) {
        Warp &warp = warps[index];
        if (!warp.ready && warp.in_collective) finish_collective(warp);
        if (warp.ready) {
            const int lane = 31 - __builtin_clz(warp.ready);  // In quantize_q8_1_to_shared, low lanes must write last.
            warp.ready ^= 1u << lane;
            return index * warpSize + lane;
        }
        if (++index < warp_count) continue;
        if (!lift_barrier()) return BLOCK_ENDED;
        index = 0;
    }
}

inline void switch_to(int thread, void **save) {
    current = thread;
    thread_index = fibers[thread].index;
    switch_stack(save, fibers[thread].stack);
}

inline void yield() {
    const int next = next_thread();
    if (next == BLOCK_ENDED) switch_stack(&fibers[current].stack, host_stack);
    else if (next != current) switch_to(next, &fibers[current].stack);
}

// A fiber lives for ever. It runs one thread of each block.
void fiber_main() {
    for (;;) {
        thread_body(thread_arguments);
        yield();
    }
}

void create_fibers() {
    const size_t size = MAX_THREADS * STACK_BYTES;
    char *stacks = (char *)mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    madvise(stacks, size, MADV_NOHUGEPAGE);
    for (int i = 0; i < MAX_THREADS; i++) {
        void **return_address = (void **)(stacks + (i + 1) * STACK_BYTES) - 2;
        *return_address = (void *)fiber_main;
        fibers[i].stack = return_address - SAVED_REGISTERS;
    }
}

void run_block(int threads) {
    for (int i = 0; i < warp_count; i++) warps[i].ready = ~0u >> (warpSize - min(warpSize, threads - warpSize * i));
    current = 0;
    switch_to(next_thread(), &host_stack);
}
}  // namespace

void emu::barrier() {
    warps[current / warpSize].at_barrier |= 1u << current % warpSize;
    yield();
}

void emu::collective(Collective *operation, Operands &&operands) {
    Warp &warp = warps[current / warpSize];
    if (warp.in_collective && warp.operation != operation) fail("the lanes of a warp wait in different operations");
    warp.operation = operation;
    warp.lanes[current % warpSize] = &operands;
    warp.in_collective |= 1u << current % warpSize;
    yield();
}

void emu::run_grid(const Launch &launch, Thread thread, const void *arguments) {
    if (!fibers[0].stack) create_fibers();
    const auto [x, y, z] = launch.block;
    const unsigned threads = x * y * z;
    block_size = {x, y, z};
    grid_size = {launch.grid.x, launch.grid.y, launch.grid.z};
    thread_body = thread;
    thread_arguments = arguments;
    warp_count = (threads + warpSize - 1) / warpSize;
    for (unsigned i = 0; i < threads; i++) fibers[i].index = {i % x, i / x % y, i / x / y};

    const unsigned host_rounding = _mm_getcsr();
    _mm_setcsr(host_rounding | FLUSH_SUBNORMALS);
    for (block_index.z = 0; block_index.z < grid_size.z; block_index.z++)
        for (block_index.y = 0; block_index.y < grid_size.y; block_index.y++)
            for (block_index.x = 0; block_index.x < grid_size.x; block_index.x++) run_block(threads);
    _mm_setcsr(host_rounding);
}
