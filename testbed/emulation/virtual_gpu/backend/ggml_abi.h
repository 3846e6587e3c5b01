/* The part of ggml's backend ABI that the virtual GPU uses, as laid out in the pinned llama.cpp, whose wheel has no headers.
 * When the pin moves, compare this with ggml.h and ggml-backend-impl.h. Optional functions that stay null are `void *`.
 */
#pragma once
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum { API_VERSION = 3, SUCCESS = 0, FAILED = -1, LOG_ERROR = 4, OP_NONE = 0, TYPE_F32 = 0, TYPE_I32 = 26 };

typedef struct Buffer Buffer;
typedef struct BufferType BufferType;
typedef struct Device Device;
typedef struct { char sizes_and_arrays[88]; uint64_t id; } Graph;
typedef struct Registry Registry;
typedef struct Stream Stream; /* ggml_backend */
typedef struct Tensor Tensor;
typedef struct { Device *device; void *context; } Event;

struct Tensor {
    int type;
    Buffer *buffer;
    int64_t ne[4];
    size_t nb[4];
    int op, op_params[16], flags;
    Tensor *src[10], *view_src;
    size_t view_offset;
    char *data;
    char name[64];
};

typedef struct {
    void (*free)(Buffer *);
    void *(*base)(Buffer *);
    int (*init_tensor)(Buffer *, Tensor *);
    void (*fill)(Buffer *, Tensor *, uint8_t value, size_t offset, size_t size);
    void (*set)(Buffer *, Tensor *, const void *data, size_t offset, size_t size);
    void (*get)(Buffer *, const Tensor *, void *data, size_t offset, size_t size);
    void *set_2d, *get_2d;
    bool (*copy)(Buffer *, const Tensor *source, Tensor *target);
    void (*clear)(Buffer *, uint8_t value);
    void *reset, *batched_copies[3];
} BufferCalls;

struct BufferType {
    const char *(*name)(BufferType *);
    Buffer *(*allocate)(BufferType *, size_t size);
    void *allocate_many;
    size_t (*alignment)(BufferType *);
    void *max_size;
    size_t (*tensor_size)(BufferType *, const Tensor *);
    void *size_of_many;
    bool (*is_host)(BufferType *);
    Device *device;
    void *context;
};

/* The scheduler's function that keeps a tensor allocated until a later node has been computed. */
typedef struct { void (*extend)(void *scheduler, Tensor *, Tensor *until); void *scheduler; } Lifetimes;

struct Stream {
    const char *guid; /* 16 bytes */
    const char *(*name)(Stream *);
    void (*free)(Stream *);
    void (*set_async)(Stream *, Tensor *, const void *data, size_t offset, size_t size);
    void (*get_async)(Stream *, const Tensor *, void *data, size_t offset, size_t size);
    void *set_2d_async, *get_2d_async, *copy_async;
    void (*synchronize)(Stream *);
    void *graph_plans[4];
    int (*compute)(Stream *, Graph *);
    void (*record_event)(Stream *, Event *);
    void (*wait_for_event)(Stream *, Event *);
    void (*optimize)(Stream *, Graph *, Lifetimes *);
    Device *device;
    void *context;
};

typedef struct {
    const char *name, *description;
    size_t free_bytes, total_bytes;
    int kind;
    const char *bus_id;
    bool is_async, has_pinned_memory, wraps_host_memory, has_events, loads_by_mmap;
} Properties;

struct Device {
    const char *(*name)(Device *);
    const char *(*description)(Device *);
    void (*memory)(Device *, size_t *free_bytes, size_t *total_bytes);
    int (*kind)(Device *);
    void (*properties)(Device *, Properties *);
    Stream *(*open_stream)(Device *, const char *options);
    BufferType *(*buffer_type)(Device *);
    BufferType *(*pinned_type)(Device *);
    void *wrap_host_memory;
    bool (*supports_op)(Device *, const Tensor *);
    bool (*supports_type)(Device *, BufferType *);
    bool (*offloads_op)(Device *, const Tensor *);
    Event *(*new_event)(Device *);
    void (*free_event)(Device *, Event *);
    void (*synchronize_event)(Device *, Event *);
    Registry *registry;
    void *context;
};

struct Registry {
    int api_version;
    const char *(*name)(Registry *);
    size_t (*device_count)(Registry *);
    Device *(*device)(Registry *, size_t index);
    void *find_function, *context;
};

void ggml_log_internal(int level, const char *format, ...);
void ggml_backend_register(Registry *);
Buffer *ggml_backend_buffer_init(BufferType *, BufferCalls, void *context, size_t size);
Stream *ggml_backend_cpu_init(void);
void ggml_backend_cpu_set_n_threads(Stream *, int threads);
BufferType *ggml_backend_buffer_get_type(Buffer *);
int ggml_backend_graph_compute(Stream *, Graph *);
void ggml_backend_free(Stream *);
Tensor **ggml_graph_nodes(Graph *);
int ggml_graph_n_nodes(Graph *);
const char *ggml_op_name(int op);
size_t ggml_nbytes(const Tensor *);
int64_t ggml_nelements(const Tensor *);
int64_t ggml_nrows(const Tensor *);
size_t ggml_row_size(int type, int64_t elements);
__attribute__((weak)) Tensor *ggml_flash_attn_ext_rows(); /* It is null before llama.cpp 1.0. */
bool ggml_is_empty(const Tensor *);
bool ggml_is_quantized(int type);
