/* Makes llama.cpp's CPU passes last as long as a GPU's, by sleeping. device_time.py builds and preloads it.
 *
 * STAGE_US and DRAFTER_US each hold four costs of one layer in microseconds: for one row, for each further row, for a pass of
 * UPLOAD_ROWS or more, and for a pass whose graph is not the previous one's. Every piece of a pass is appended to PASS_LOG.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

/* From this many rows on, llama.cpp uploads experts in host memory to the GPU for the pass. */
#define UPLOAD_ROWS 32

static int (*compute)(void *, void *), (*node_count)(void *);
static void *(*node)(void *, int);
static const char *(*name_of)(void *);
static int64_t (*rows_of)(void *);
static double layer_us, row_us, upload_us, rebuild_us;
static int is_stage, log_file = -1, is_allocated;

/* Nodes and RPC servers compute the target, and so do their children. Any other process can only compute a drafter. */
__attribute__((constructor)) static void find_role(int argc, char **argv) {
    for (int i = 0; i < argc; i++)
        if (!strcmp(argv[i], "dsd_node") || (!i && strstr(argv[i], "rpc-server"))) setenv("IS_STAGE", "1", 1);
    is_stage = getenv("IS_STAGE") != NULL;
}

/* ctypes loads llama.cpp with RTLD_LOCAL, where RTLD_NEXT does not look. */
static void *library_of(void *caller) {
    Dl_info found;
    dladdr(caller, &found);
    return dlopen(found.dli_fname, RTLD_NOW | RTLD_NOLOAD);
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void set_up(void *library) {
    compute = dlsym(library, "ggml_graph_compute");
    node_count = dlsym(library, "ggml_graph_n_nodes");
    node = dlsym(library, "ggml_graph_node");
    name_of = dlsym(library, "ggml_get_name");
    rows_of = dlsym(library, "ggml_nrows");
    sscanf(getenv(is_stage ? "STAGE_US" : "DRAFTER_US"), "%lf %lf %lf %lf", &layer_us, &row_us, &upload_us, &rebuild_us);
    log_file = open(getenv("PASS_LOG"), O_WRONLY | O_APPEND | O_CLOEXEC);
}

/* Returns the layer that begins at this graph node, or -1. */
static int layer_at(void *tensor) {
    const char *name = name_of(tensor);
    if (strncmp(name, "attn_norm-", 10)) return -1;
    char *rest;
    int layer = strtol(name + 10, &rest, 10);
    return *rest ? -1 : layer;
}

int ggml_graph_compute(void *graph, void *plan) {
    static int last_layer = INT_MAX, last_rows, is_reused;
    if (!compute) set_up(library_of(__builtin_return_address(0)));
    double started = now(), us = 0;
    int rows = 0, begins_pass = 0;
    for (int i = 0; i < node_count(graph); i++) {
        int layer = layer_at(node(graph, i));
        if (layer < 0) continue;
        rows = rows_of(node(graph, i));
        if (layer <= last_layer) { /* A stage that reads hidden states computes its pass in pieces. */
            begins_pass = 1;
            is_reused = !is_allocated && rows == last_rows; /* An RPC server has no scheduler, so the rows must tell. */
            is_allocated = 0;
        }
        last_layer = layer, last_rows = rows;
        us += layer_us + row_us * (rows - 1) + (rows >= UPLOAD_ROWS ? upload_us : 0) + (is_reused ? 0 : rebuild_us);
    }
    int status = compute(graph, plan);
    if (!rows) return status;
    double end = started + us / 1e6, computed = now() - started;
    dprintf(log_file, "%.6f %d %d %d %d %.6f %.6f\n", started, is_stage, begins_pass, is_reused, rows, us / 1e6, computed);
    struct timespec until = {(time_t)end, (long)((end - (time_t)end) * 1e9)};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL)) {}
    return status;
}

/* llama.cpp allocates a graph exactly when it cannot reuse the previous one. */
_Bool ggml_backend_sched_alloc_graph(void *scheduler, void *graph) {
    static _Bool (*allocate)(void *, void *);
    if (!allocate) allocate = dlsym(library_of(__builtin_return_address(0)), "ggml_backend_sched_alloc_graph");
    is_allocated = 1;
    return allocate(scheduler, graph);
}

/* A stage with a device of its own must not report the client's CPU tag. Tags derive from the boot id, so each gets a random one. */
int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    int mode = va_arg(arguments, int);
    va_end(arguments);
    if (is_stage && !strcmp(path, "/proc/sys/kernel/random/boot_id")) path = "/proc/sys/kernel/random/uuid";
    return openat(AT_FDCWD, path, flags, mode);
}
