/* What the parts of the backend share. */
#pragma once
#define _GNU_SOURCE
#include <assert.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "ggml_abi.h"

enum { MIB = 1 << 20, MAX_PROCESSES = 64, MAX_GRAPHS = 1024 };
typedef enum { STAGE, DRAFTER, HEAD } Role;
typedef enum { WEIGHTS, KV_CACHE, DRAFTER_KV_CACHE, ACTIVATIONS, STATES, CONTENTS } Content;
typedef struct { _Atomic int64_t count, bytes; } Copies;

/* The contents of a card's file, which all its processes map. card.py has the same layout, and documents the settings. */
typedef struct {
    char name[16], product[32], bus_id[16];
    int64_t kind, total_bytes, shared_bytes, driver_bytes, foreign_bytes, computes, spills, counts_one_process;
    _Atomic int64_t graphs_until_failure, replays_stale_graphs;
    double bandwidth, flops, bus_bandwidth, acceptance, time_scale, busy_until;
    int64_t used[MAX_PROCESSES], pinned[MAX_PROCESSES];
    Copies up[CONTENTS], down[CONTENTS];
} CardState;

/* A card as one process sees it. */
typedef struct {
    CardState *state;
    int file, log, slot;
    double done_at;
    Device device;
    BufferType device_type, pinned_type;
    Event event;
} Card;

typedef struct { const Tensor *first; uint64_t id, shape; int repeats; } SeenGraph;
typedef struct { SeenGraph seen[MAX_GRAPHS]; Stream *cpu; bool is_head, last_graph_failed, has_error; } StreamState;

static inline Card *card_of(Device *device) { return device->context; }

/* The numbers of operations differ between releases. */
static inline bool is_op(const Tensor *node, const char *name) { return !strcmp(ggml_op_name(node->op), name); }

static inline uint64_t hash(uint64_t x) {
    x = (x ^ x >> 31) * 0x9e3779b97f4a7c15;
    return (x ^ x >> 29) * 0xd1342543de82ef95 >> 7;
}

/* card.c */
void open_card(Card *, const char *path);
int64_t free_bytes(Card *);
bool take_memory(Card *, int64_t bytes);
void occupy(Card *, double seconds);
void wait_for(Card *);

/* buffers.c */
void init_buffer_types(Card *);
void keep_fused_inputs(Stream *, Graph *, Lifetimes *);

/* copies.c */
extern Role role; /* of the model that this process ran last */
/* The logits that this process computed last: those below `stop` for all rows, then those from `tail` on. Or zeros for all. */
extern struct TokenRange { size_t stop, tail; } computed_logits;
void upload(Card *, Tensor *, const void *data, size_t offset, size_t size);
void download(Card *, const Tensor *, void *data, size_t offset, size_t size);

/* graphs.c */
int compute_graph(Stream *, Graph *);
void report_failure(Stream *);
