// A strict CUDA runtime. Work runs as late as CUDA allows, and only kernels and copies can touch a card's memory.
// cards.py sets its variables, and counts.py reads its log.
#pragma once
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <vector>

#include "api.h"

namespace emu {
inline int setting(const char *name, int otherwise) { return getenv(name) ? atoi(getenv(name)) : otherwise; }
inline const int CARDS = setting("EMULATED_CUDA_CARDS", 1);
inline const size_t CAPACITY = size_t(setting("EMULATED_CUDA_MIB", 12288)) << 20;
inline const bool IS_DRY = setting("EMULATED_CUDA_DRY", 0);

constexpr int MAX_CARDS = 16;
constexpr int HOST = -1, ANY_CARD = -2;  // They stand where a card's index may.
constexpr size_t MAX_SHARED_BYTES = 99 << 10;

enum class Kind { KERNEL, COPY, FILL, WAIT, GRAPH };
struct Work { Kind kind; std::function<void()> run; };
using Works = std::vector<Work>;
struct Stream {
    int card;
    std::deque<Work> queue;
    uint64_t submitted = 0, finished = 0;
    std::shared_ptr<Works> capture;  // While it is set, work goes there instead of the queue.
};

// They are never destroyed, since ggml frees memory while the process exits.
inline auto &mutex = *new std::recursive_mutex;
inline auto &streams = *new std::set<Stream *>;
inline const char *running = "the host";  // Whom a fault is blamed on
inline thread_local int current_card;
#define LOCKED std::lock_guard lock(emu::mutex)

// devices.cpp
void log_event(const char *format, ...);
int refuse(int error);
void need_context();

// memory.cpp
void allow_access(int card);
bool is_on_card(const void *address, size_t size);
bool is_pageable(const void *address);

// streams.cpp
Stream *resolve(Stream *stream);
int submit(Stream *stream, Work work);
int submit(Stream *stream, Kind kind, const char *name, int card, std::function<void()> run);
void drain(Stream *stream, uint64_t position = UINT64_MAX);
void drain_card(int card);

// kernels.cpp
int submit_kernel(Stream *stream, const char *name, std::function<void()> run);

// fibers.cpp
void run_grid(const Launch &launch, Thread thread, const void *arguments);
}  // namespace emu
