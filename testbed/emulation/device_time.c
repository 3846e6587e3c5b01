/* Makes llama.cpp's CPU passes take as long as a GPU's, by sleeping. device_time.py builds it, and machines.py preloads it.
 *
 * A pass is asynchronous, as on a GPU: the call returns once the CPU has computed it, and the sleep follows when the program
 * synchronises or starts another pass. Processes that name the same file in DEVICE share one GPU, whose time
 * is divided equally among the passes that are under way. The target runs in nodes, in RPC servers, and on the device of local_gpu.c.
 *
 * STAGE_US and DRAFTER_US each hold pairs of rows and their cost in one layer, in microseconds. ATTENTION_US holds the same for
 * one cell of the target's KV cache. A pass whose graph is not the previous one's adds REBUILD_SHARE of the cost of one row.
 * STATE_US is the copy of a recurrent layer's state on the GPU, of which a pass's time includes two, and HOST_STATE_US its way to
 * or from the host. HEAD_US is what all logits add to a pass of an MTP layer, and fewer cost their share of REAL_VOCABULARY.
 * KV_US is the time in which the GPU moves one byte for each key of a cell in one layer, and HOST_KV_US the same to or from the host.
 * Prefill takes no time while the file FREE_PREFILL exists. Every piece of a pass is appended to PASS_LOG.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <link.h>
#include <math.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#include "tensor.h"

enum { MAX_POINTS = 16, MAX_PASSES = 16, MIN_FREE_ROWS = 16 };
/* The granularity of a mask's columns, and minus infinity as a float16. */
enum { CELL_STEP = 256, MASKED = 0xfc00 };
/* The ggml type and the bytes of a float16, and the most rows that CUDA's vector kernel attends with (fattn.cu). */
enum { TYPE_F16 = 1, F16_BYTES = 2, MAX_VECTOR_ROWS = 2 };
/* The rows of the LM head of Qwen3.5 to 3.8, whose heads the profiles describe. */
enum { REAL_VOCABULARY = 248320 };
/* The index of the pointer `synchronize` in the struct ggml_backend. */
enum { SYNCHRONIZE_INDEX = 8 };
/* A pass with less than this many seconds left has finished. */
static const double ROUNDING = 1e-7;
/* The size of a drafter's recurrent state over its target's, as with Qwen3.5 0.8B and 27B, and the same for its layers. */
static const double DRAFTER_STATE_SHARE = 1.0 / 8, DRAFTER_LAYER_SHARE = 1.0 / 3;

/* Declares `real` as the function that the enclosing one replaces. */
#define FIND_REAL(function)        \
    static typeof(function) *real; \
    if (!real) real = find(#function)

static int (*node_count)(void *);
static struct tensor *(*node)(void *, int);
static const char *(*op_name)(int);
static int64_t (*rows_of)(void *);
static size_t (*row_bytes)(int, int64_t);
static const char *(*buffer_name)(void *), *(*backend_name)(void *);
static int is_stage, log_file = -1, device_file = -1, is_allocated;
static double rebuild_share, state_us, host_state_us, kv_us, host_kv_us, head_us;

static struct curve {
    double rows[MAX_POINTS], us[MAX_POINTS];
    int points;
} attention;

/* The costs of a layer of the target, or of a drafter or draft head, and how far its previous pass has got. */
static struct model {
    struct curve costs;
    int layer, rows, is_reused;
} target = {.layer = INT_MAX}, drafter = {.layer = INT_MAX}, mtp = {.layer = INT_MAX};

/* The GPU, in shared memory: the seconds of work that each pass had left at the time `at`. */
static struct device {
    double at, left[MAX_PASSES];
    long id[MAX_PASSES], last_id;
} *device;
static pthread_mutex_t device_mutex = PTHREAD_MUTEX_INITIALIZER;

/* The pass that this process has started last on each of its backends, or 0 if it has finished. */
enum backend { CPU_BACKEND, LOCAL_GPU_BACKEND, BACKENDS };
static _Atomic long own_passes[BACKENDS];
static __thread int is_copying_asynchronously;

/* Nodes and RPC servers compute the target, and so do their children. Any other process's CPU backend computes a drafter. */
__attribute__((constructor)) static void find_role(int argc, char **argv) {
    for (int i = 0; i < argc; i++)
        if (!strcmp(argv[i], "dsd_node") || (!i && strstr(argv[i], "rpc-server"))) setenv("IS_STAGE", "1", 1);
    is_stage = getenv("IS_STAGE") != NULL;
}

/* Returns a function of llama.cpp. ctypes loads it with RTLD_LOCAL, where RTLD_NEXT does not look. */
static void *find(const char *name) {
    for (struct link_map *loaded = _r_debug.r_map; loaded; loaded = loaded->l_next) {
        void *library = *loaded->l_name ? dlopen(loaded->l_name, RTLD_LAZY | RTLD_NOLOAD) : NULL;
        void *function = library && dlsym(library, "ggml_nrows") ? dlsym(library, name) : NULL;
        if (function) return function;
    }
    fprintf(stderr, "device_time.c: llama.cpp has no %s\n", name);
    abort();
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void read_curve(struct curve *curve, const char *variable) {
    for (char *rest = getenv(variable); *rest && curve->points < MAX_POINTS; curve->points++) {
        curve->rows[curve->points] = strtod(rest, &rest);
        curve->us[curve->points] = strtod(rest, &rest);
    }
}

static double us_of(const struct curve *curve, int rows) {
    int i = 1;
    while (i < curve->points - 1 && curve->rows[i] < rows) i++;
    double slope = (curve->us[i] - curve->us[i - 1]) / (curve->rows[i] - curve->rows[i - 1]);
    return curve->us[i] + slope * (rows - curve->rows[i]);
}

static double layer_us(const struct model *model, int rows) {
    return us_of(&model->costs, rows) + (model->is_reused ? 0 : rebuild_share * us_of(&model->costs, 1));
}

/* Returns the columns of a slice's mask that CUDA reads, even those of other sequences. Where the mask has several slices, or
 * lists its cells in `kv_rows` as llama.cpp 1.0 does for a unified KV cache, it skips the padding at the end. */
static int64_t cells_read(const struct tensor *mask, const struct tensor *kv_rows, int slice) {
    int64_t cells = mask->ne[0];
    if (kv_rows) {
        const int32_t *list = (int32_t *)(kv_rows->data + slice * kv_rows->nb[1]);
        while (cells > CELL_STEP && list[cells - CELL_STEP] < 0) cells -= CELL_STEP;
    } else if (mask->ne[3] > 1) {
        const uint16_t *last_row = (uint16_t *)(mask->data + slice * mask->nb[3] + (mask->ne[1] - 1) * mask->nb[1]);
        while (cells > CELL_STEP && last_row[cells - CELL_STEP] == MASKED) cells -= CELL_STEP;
    }
    return cells;
}

/* A slice is a sequence's rows, or all rows of a pass that llama.cpp cannot divide into equal runs of one sequence each. */
static double attention_us(const struct tensor *flash_attention) {
    const struct tensor *queries = flash_attention->src[0], *mask = flash_attention->src[3];
    int64_t cells = 0;
    for (int slice = 0; mask && slice < mask->ne[3]; slice++) cells += cells_read(mask, flash_attention->src[5], slice);
    return cells * us_of(&attention, queries->ne[1]);
}

/* CUDA first converts quantised keys and values to f16, up to the highest cell in use, whichever sequence has it. Only its vector
 * kernel reads them as they are, and that cannot follow `kv_rows`. */
static double conversion_us(const struct tensor *flash_attention) {
    const struct tensor *queries = flash_attention->src[0], *keys = flash_attention->src[1];
    int uses_vector_kernel = !flash_attention->src[5] && queries->ne[1] <= MAX_VECTOR_ROWS;
    if (keys->type == TYPE_F16 || uses_vector_kernel) return 0;
    double bytes_per_key = (double)row_bytes(keys->type, keys->ne[0]) / keys->ne[0] + F16_BYTES;
    return 2 * keys->ne[1] * keys->ne[3] * bytes_per_key * kv_us; /* The values take as long. */
}

/* Returns the share of the LM head that a product reads. It is bound by memory bandwidth. */
static double head_share(const struct tensor *logits) {
    const struct tensor *whole = logits->src[0]->view_source;
    return whole ? logits->ne[0] / fmax(REAL_VOCABULARY, whole->ne[1]) : 1;
}

static int holds_states(const struct tensor *tensor) { return !strncmp(tensor->name, "cache_s_l", strlen("cache_s_l")); }

static int holds_cells(const struct tensor *tensor) {
    return !strncmp(tensor->name, "cache_k_l", strlen("cache_k_l")) || !strncmp(tensor->name, "cache_v_l", strlen("cache_v_l"));
}

/* Returns how many further recurrent states a node copies: those of further sequences, snapshots, and states that give way. */
static int64_t further_states(struct tensor *tensor) {
    if (!strcmp(op_name(tensor->op), "GET_ROWS") && holds_states(tensor->src[0])) return rows_of(tensor) - 2;
    return !strcmp(op_name(tensor->op), "CPY") && holds_states(tensor->src[1]) ? rows_of(tensor) : 0;
}

static void set_up(void) {
    node_count = find("ggml_graph_n_nodes");
    node = find("ggml_graph_node");
    op_name = find("ggml_op_name");
    rows_of = find("ggml_nrows");
    row_bytes = find("ggml_row_size");
    buffer_name = find("ggml_backend_buffer_name");
    backend_name = find("ggml_backend_name");
    read_curve(&target.costs, "STAGE_US");
    read_curve(&mtp.costs, "STAGE_US");
    read_curve(&drafter.costs, "DRAFTER_US");
    read_curve(&attention, "ATTENTION_US");
    rebuild_share = atof(getenv("REBUILD_SHARE"));
    state_us = atof(getenv("STATE_US"));
    host_state_us = atof(getenv("HOST_STATE_US"));
    kv_us = atof(getenv("KV_US"));
    host_kv_us = atof(getenv("HOST_KV_US"));
    head_us = atof(getenv("HEAD_US"));
    log_file = open(getenv("PASS_LOG"), O_WRONLY | O_APPEND | O_CLOEXEC);
    device_file = open(getenv("DEVICE"), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (device_file < 0 || ftruncate(device_file, sizeof *device)) perror("DEVICE"), abort();
    device = mmap(NULL, sizeof *device, PROT_READ | PROT_WRITE, MAP_SHARED, device_file, 0);
}

static int lies_in(const struct tensor *tensor, const char *memory) {
    return tensor->buffer && !strncmp(buffer_name(tensor->buffer), memory, strlen(memory));
}

static enum backend backend_of(const struct tensor *tensor) { return lies_in(tensor, LOCAL_GPU) ? LOCAL_GPU_BACKEND : CPU_BACKEND; }

static int computes_target(enum backend backend) { return is_stage || backend == LOCAL_GPU_BACKEND; }

/* Returns the size of a layer's recurrent state, relative to the target's. */
static double state_share(enum backend backend) { return computes_target(backend) ? 1 : DRAFTER_STATE_SHARE / DRAFTER_LAYER_SHARE; }

/* Locks the device, and lets it work until now. */
static void lock_device(void) {
    pthread_mutex_lock(&device_mutex);
    while (flock(device_file, LOCK_EX)) {}
    double until = now(), seconds = until - device->at;
    for (device->at = until; seconds > ROUNDING;) {
        double least = INFINITY;
        int running = 0;
        for (int i = 0; i < MAX_PASSES; i++)
            if (device->left[i] > ROUNDING) running++, least = fmin(least, device->left[i]);
        if (!running) break;
        double each = fmin(least, seconds / running);
        for (int i = 0; i < MAX_PASSES; i++) device->left[i] = fmax(0, device->left[i] - each);
        seconds -= each * running;
    }
}

static void unlock_device(void) {
    flock(device_file, LOCK_UN);
    pthread_mutex_unlock(&device_mutex);
}

static void start_pass(enum backend backend, double seconds) {
    lock_device();
    int slot = 0;
    while (slot < MAX_PASSES - 1 && device->left[slot] > ROUNDING) slot++;
    device->left[slot] += seconds;
    own_passes[backend] = device->id[slot] = ++device->last_id;
    unlock_device();
}

/* Sleeps until a backend's pass has finished. Another pass that starts meanwhile postpones that. */
static void wait_for_pass(enum backend backend) {
    _Atomic long *own_pass = &own_passes[backend];
    while (*own_pass && !is_copying_asynchronously) {
        lock_device();
        double left = 0, end = device->at;
        for (int i = 0; i < MAX_PASSES; i++)
            if (device->id[i] == *own_pass) left = device->left[i];
        for (int i = 0; i < MAX_PASSES; i++) end += fmin(left, device->left[i]);
        if (left <= ROUNDING) *own_pass = 0;
        unlock_device();
        struct timespec until = {(time_t)end, (long)((end - (time_t)end) * 1e9)};
        if (*own_pass) clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL);
    }
}

static void synchronize(void *stream) {
    if (device) wait_for_pass(strcmp(backend_name(stream), LOCAL_GPU) ? CPU_BACKEND : LOCAL_GPU_BACKEND);
}

/* Returns the N of a tensor that is named PREFIX-N, or -1. */
static int layer_of(const char *name, const char *prefix) {
    size_t length = strlen(prefix);
    if (strncmp(name, prefix, length)) return -1;
    char *rest;
    int layer = strtol(name + length, &rest, 10);
    return *rest ? -1 : layer;
}

/* Returns the layer that a tensor stands for, or -1. OLMo 2 has a norm only after attention; other models have both. */
static int layer_marked_by(const char *name) {
    static int has_attn_norm;
    int layer = layer_of(name, "attn_norm-");
    has_attn_norm |= layer >= 0;
    return has_attn_norm ? layer : layer_of(name, "attn_post_norm-");
}

int ggml_graph_compute(void *graph, void *plan) {
    FIND_REAL(ggml_graph_compute);
    if (!device) set_up();
    if (!node_count(graph)) return real(graph, plan);
    enum backend backend = backend_of(node(graph, 0));
    wait_for_pass(backend);
    double started = now(), us = 0;
    struct model *model = NULL;
    int begins_pass = 0, is_mtp = 0;
    for (int i = 0; i < node_count(graph); i++) {
        struct tensor *tensor = node(graph, i);
        if (model == &target && !strcmp(op_name(tensor->op), "FLASH_ATTN_EXT")) us += attention_us(tensor) + conversion_us(tensor);
        us += state_share(backend) * state_us * further_states(tensor);
        const char *name = tensor->name;
        if (is_mtp && !strcmp(name, "result_output") && rows_of(tensor)) us += head_us * head_share(tensor);
        int layer = layer_marked_by(name);
        if (layer >= 0) model = computes_target(backend) ? &target : &drafter;
        else if ((layer = layer_of(name, "concat_embd-")) >= 0) model = &drafter; /* the layer of an EAGLE-3 head */
        else if ((layer = layer_of(name, "mtp_eh_proj-")) >= 0) model = &mtp, is_mtp = 1;
        else continue;
        int rows = rows_of(node(graph, i));
        if (layer <= model->layer) { /* A stage that reads hidden states computes its pass in pieces. */
            begins_pass = 1;
            model->is_reused = !is_allocated && rows == model->rows; /* An RPC server has no scheduler: the rows must tell. */
            is_allocated = 0;
        }
        model->layer = layer, model->rows = rows;
        us += layer_us(model, rows);
    }
    if (!model) return real(graph, plan);
    if (model->rows >= MIN_FREE_ROWS && !access(getenv("FREE_PREFILL"), F_OK)) us = 0;
    start_pass(backend, us / 1e6);
    int status = real(graph, plan);
    dprintf(log_file, "%.6f %d %d %d %d %.6f %.6f\n",
            started, model == &target, begins_pass, model->is_reused, model->rows, us / 1e6, now() - started);
    return status;
}

/* A CPU backend has no `synchronize`. Replacing ggml_backend_synchronize instead would miss the calls through ctypes. */
void **ggml_backend_cpu_init(void) {
    FIND_REAL(ggml_backend_cpu_init);
    void **backend = real();
    if (backend[SYNCHRONIZE_INDEX]) fputs("device_time.c: this llama.cpp has another layout of its backends\n", stderr), abort();
    backend[SYNCHRONIZE_INDEX] = synchronize;
    return backend;
}

/* For a CPU, this synchronises and copies. A GPU only queues the copy. */
void ggml_backend_tensor_get_async(void *backend, const void *tensor, void *data, size_t offset, size_t size) {
    FIND_REAL(ggml_backend_tensor_get_async);
    is_copying_asynchronously = 1;
    real(backend, tensor, data, offset, size);
    is_copying_asynchronously = 0;
}

/* Waits for the way of recurrent states, or of the target's KV cells, between the GPU and the host. */
static void transfer(const struct tensor *tensor, size_t size) {
    if (!(holds_states(tensor) || holds_cells(tensor)) || !access(getenv("FREE_PREFILL"), F_OK)) return;
    if (!device) set_up();
    if (lies_in(tensor, "RPC")) return; /* Its server waits. */
    enum backend backend = backend_of(tensor);
    double us = holds_states(tensor) ? state_share(backend) * host_state_us * size / tensor->nb[1]
                                     : computes_target(backend) * host_kv_us * size / tensor->ne[0];
    if (!us) return;
    wait_for_pass(backend);
    start_pass(backend, us / 1e6);
    wait_for_pass(backend);
}

void ggml_backend_tensor_get(const struct tensor *tensor, void *data, size_t offset, size_t size) {
    FIND_REAL(ggml_backend_tensor_get);
    transfer(tensor, size);
    real(tensor, data, offset, size);
}

void ggml_backend_tensor_set(struct tensor *tensor, const void *data, size_t offset, size_t size) {
    FIND_REAL(ggml_backend_tensor_set);
    transfer(tensor, size);
    real(tensor, data, offset, size);
}

/* llama.cpp allocates a graph exactly when it cannot reuse the previous one. */
_Bool ggml_backend_sched_alloc_graph(void *scheduler, void *graph) {
    FIND_REAL(ggml_backend_sched_alloc_graph);
    is_allocated = 1;
    return real(scheduler, graph);
}

/* A stage on a GPU does not report the client's CPU tag. Tags derive from the boot id, so each stage gets its own. */
int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    int mode = va_arg(arguments, int);
    va_end(arguments);
    if (is_stage && !strcmp(path, "/proc/sys/kernel/random/boot_id")) path = "/proc/sys/kernel/random/uuid";
    return openat(AT_FDCWD, path, flags, mode);
}
