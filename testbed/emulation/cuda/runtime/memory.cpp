// A card's memory is finite, begins as NaN, and faults when the host or another card touches it.
#include <signal.h>
#include <sys/mman.h>

#include <map>

#include "runtime.h"

using namespace emu;

namespace {
constexpr size_t PAGE = 4096, LARGE_PAGE = 2 << 20, GUARD = 1 << 20;
constexpr int NAN_BYTE = 0xff;  // Repeated, it is NaN in every format.
constexpr int UNTOUCHED = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;

struct Block { size_t size; int owner; };
auto &blocks = *new std::map<const char *, Block>;  // The cards' memory, and the HOST's that is pinned
size_t used[MAX_CARDS];
int keys[MAX_CARDS];  // On a CPU without protection keys they are -1, and nothing is protected.
struct sigaction earlier_handler;

size_t round_up(size_t size, size_t unit) { return (size + unit - 1) / unit * unit; }

// The driver gives large allocations whole large pages.
size_t charged(size_t size) { return size < LARGE_PAGE / 2 ? size : round_up(size, LARGE_PAGE); }

const Block *block_at(const char *address) {
    const auto next = blocks.upper_bound(address);
    if (next == blocks.begin()) return nullptr;
    const auto &[start, block] = *std::prev(next);
    return address < start + block.size ? &block : nullptr;
}

void report_fault(int, siginfo_t *fault, void *) {
    const char *what = "an illegal address";
    if (fault->si_code == SEGV_PKUERR) what = "the memory of a card";
    if (fault->si_code == SI_KERNEL) what = "a misaligned address";
    fprintf(stderr, "CUDA error: %s has touched %s, %p\n", running, what, fault->si_addr);
    sigaction(SIGSEGV, &earlier_handler, nullptr);  // The instruction then faults again.
}

int install_handler() {
    struct sigaction handler = {};
    handler.sa_sigaction = report_fault;
    handler.sa_flags = SA_SIGINFO;
    return sigaction(SIGSEGV, &handler, &earlier_handler);
}

int key_of(int card) {
    static const int installed_once = install_handler();
    if (!keys[card]) keys[card] = pkey_alloc(0, PKEY_DISABLE_ACCESS);
    return keys[card];
}

// No address is used twice, so a stale pointer faults.
char *reserve(size_t size) { return (char *)mmap(nullptr, size + GUARD, PROT_NONE, UNTOUCHED, -1, 0); }

void commit(char *address, size_t size, int owner) {
    pkey_mprotect(address, size, PROT_READ | PROT_WRITE, owner == HOST ? -1 : key_of(owner));
    allow_access(owner);
    if (!IS_DRY) memset(address, NAN_BYTE, size);
    allow_access(HOST);
    blocks[address] = {size, owner};
    if (owner != HOST) log_event("memory %d %zu", owner, used[owner] += charged(size));
}

void release(char *address) {
    const auto [size, owner] = blocks.at(address);
    mmap(address, size, PROT_NONE, UNTOUCHED | MAP_FIXED, -1, 0);
    blocks.erase(address);
    if (owner != HOST) log_event("memory %d %zu", owner, used[owner] -= charged(size));
}

int allocate(void **address, size_t size, int owner) {
    LOCKED;
    need_context();
    size = round_up(size, PAGE);
    if (owner != HOST && used[owner] + charged(size) > CAPACITY) return refuse(cudaErrorMemoryAllocation);
    *address = size ? reserve(size) : nullptr;
    if (size) commit((char *)*address, size, owner);
    return cudaSuccess;
}
}  // namespace

// Lets this thread touch the memory of one card, of ANY_CARD, or only of the HOST.
void emu::allow_access(int card) {
    for (int each = 0; each < CARDS; each++)
        if (keys[each] > 0) pkey_set(keys[each], card == each || card == ANY_CARD ? 0 : PKEY_DISABLE_ACCESS);
}

// A range may span several blocks, since those of a pool are neighbours.
bool emu::is_on_card(const void *address, size_t size) {
    const Block *first = block_at((const char *)address), *last = block_at((const char *)address + size - 1);
    return first && last && first->owner != HOST && first->owner == last->owner;
}

bool emu::is_pageable(const void *address) { return !block_at((const char *)address); }

int cudaMemGetInfo(size_t *free, size_t *total) {
    need_context();
    *free = CAPACITY - used[current_card];
    *total = CAPACITY;
    return cudaSuccess;
}

int cudaMalloc(void **address, size_t size) { return allocate(address, size, current_card); }
int cudaMallocHost(void **address, size_t size) { return allocate(address, size, HOST); }
int cudaFreeHost(void *address) { return cudaFree(address); }

// As in CUDA, it waits for the cards that may use the memory.
int cudaFree(void *address) {
    LOCKED;
    if (!address) return cudaSuccess;
    if (!blocks.count((char *)address)) return refuse(cudaErrorInvalidValue);
    const int owner = blocks[(char *)address].owner;
    drain_card(owner == HOST ? ANY_CARD : owner);
    release((char *)address);
    return cudaSuccess;
}

int cudaHostRegister(void *address, size_t size, unsigned flags) {
    LOCKED;
    char *start = (char *)address;
    const auto next = blocks.lower_bound(start);
    const bool overlaps = block_at(start) || (next != blocks.end() && next->first < start + size);
    if (overlaps) return refuse(cudaErrorHostMemoryAlreadyRegistered);
    const size_t lead = size_t(address) % PAGE;
    const int access = flags & cudaHostRegisterReadOnly ? MADV_POPULATE_READ : MADV_POPULATE_WRITE;
    if (madvise(start - lead, size + lead, access)) return refuse(cudaErrorInvalidValue);
    blocks[start] = {size, HOST};
    return cudaSuccess;
}

int cudaHostUnregister(void *address) {
    LOCKED;
    return blocks.erase((char *)address) ? cudaSuccess : refuse(cudaErrorInvalidValue);
}

int cudaHostGetDevicePointer(void **on_device, void *address, int) {
    *on_device = address;
    return cudaSuccess;
}

// The driver's virtual memory, with which ggml grows its pool of scratch memory. A handle is only the index of its card.
int cuMemGetAllocationGranularity(size_t *size, const CUmemAllocationProp *, int) {
    *size = LARGE_PAGE;
    return CUDA_SUCCESS;
}

int cuMemAddressReserve(CUdeviceptr *address, size_t size, size_t, CUdeviceptr, int) {
    *address = CUdeviceptr(reserve(size));
    return CUDA_SUCCESS;
}

int cuMemCreate(int *card, size_t size, const CUmemAllocationProp *where, int) {
    *card = where->location.id;
    return used[*card] + size > CAPACITY ? refuse(CUDA_ERROR_OUT_OF_MEMORY) : CUDA_SUCCESS;
}

int cuMemMap(CUdeviceptr address, size_t size, size_t, int card, int) {
    LOCKED;
    log_event("pool %zu", size);
    commit((char *)address, size, card);
    return CUDA_SUCCESS;
}

int cuMemUnmap(CUdeviceptr address, size_t size) {
    LOCKED;
    for (size_t done = 0; done < size;) {
        char *start = (char *)address + done;
        done += blocks.at(start).size;
        release(start);
    }
    return CUDA_SUCCESS;
}
