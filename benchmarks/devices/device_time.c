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
static int is_stage, log_file = -1, is_allocated;

/* The costs of a layer of the target, or of a drafter or draft head, and how far its previous pass has got. */
static struct model {
    double layer_us, row_us, upload_us, rebuild_us;
    int layer, rows, is_reused;
} target = {.layer = INT_MAX}, drafter = {.layer = INT_MAX};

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

static void read_costs(struct model *model, const char *variable) {
    sscanf(getenv(variable), "%lf %lf %lf %lf", &model->layer_us, &model->row_us, &model->upload_us, &model->rebuild_us);
}

static void set_up(void *library) {
    compute = dlsym(library, "ggml_graph_compute");
    node_count = dlsym(library, "ggml_graph_n_nodes");
    node = dlsym(library, "ggml_graph_node");
    name_of = dlsym(library, "ggml_get_name");
    rows_of = dlsym(library, "ggml_nrows");
    read_costs(&target, "STAGE_US");
    read_costs(&drafter, "DRAFTER_US");
    log_file = open(getenv("PASS_LOG"), O_WRONLY | O_APPEND | O_CLOEXEC);
}

/* Returns the N of a tensor that is named PREFIX-N, or -1. */
static int layer_of(const char *name, const char *prefix) {
    size_t length = strlen(prefix);
    if (strncmp(name, prefix, length)) return -1;
    char *rest;
    int layer = strtol(name + length, &rest, 10);
    return *rest ? -1 : layer;
}

int ggml_graph_compute(void *graph, void *plan) {
    if (!compute) set_up(library_of(__builtin_return_address(0)));
    double started = now(), us = 0;
    struct model *model = NULL;
    int begins_pass = 0;
    for (int i = 0; i < node_count(graph); i++) {
        const char *name = name_of(node(graph, i));
        int layer = layer_of(name, "attn_norm-");
        if (layer >= 0) model = is_stage ? &target : &drafter;
        else if ((layer = layer_of(name, "concat_embd-")) >= 0) model = &drafter; /* the layer of an EAGLE-3 head */
        else continue;
        int rows = rows_of(node(graph, i));
        if (layer <= model->layer) { /* A stage that reads hidden states computes its pass in pieces. */
            begins_pass = 1;
            model->is_reused = !is_allocated && rows == model->rows; /* An RPC server has no scheduler: the rows must tell. */
            is_allocated = 0;
        }
        model->layer = layer, model->rows = rows;
        us += model->layer_us + model->row_us * (rows - 1);
        us += (rows >= UPLOAD_ROWS ? model->upload_us : 0) + (model->is_reused ? 0 : model->rebuild_us);
    }
    int status = compute(graph, plan);
    if (!model) return status;
    double end = started + us / 1e6, computed = now() - started;
    dprintf(log_file, "%.6f %d %d %d %d %.6f %.6f\n",
            started, model == &target, begins_pass, model->is_reused, model->rows, us / 1e6, computed);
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

/* A stage with a device of its own must not report the client's CPU tag. Tags derive from the boot id, so each gets its own. */
int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    int mode = va_arg(arguments, int);
    va_end(arguments);
    if (is_stage && !strcmp(path, "/proc/sys/kernel/random/boot_id")) path = "/proc/sys/kernel/random/uuid";
    return openat(AT_FDCWD, path, flags, mode);
}
