/* The user's own GPU for llama.cpp's programs, which load this ggml backend from GGML_BACKEND_PATH. Without it, they could reach
 * that GPU only through an RPC server and its socket.
 *
 * It is the CPU backend under another name and kind. device_time.c knows its buffers by that name, and gives its passes their time.
 */
#include "tensor.h"
#include "virtual_gpu/backend/ggml_abi.h"

enum { KIND_CPU = 0, KIND_GPU = 1 };

Device *ggml_backend_dev_by_type(int kind);

static Device *cpu, gpu;
static BufferType gpu_memory;
static Event event = {&gpu};
static void (*wait_for_pass)(Stream *);

static const char *registry_name(Registry *registry) { return LOCAL_GPU; }
static const char *device_name(Device *device) { return LOCAL_GPU; }
static const char *stream_name(Stream *stream) { return LOCAL_GPU; }
static const char *memory_name(BufferType *type) { return LOCAL_GPU; }
static size_t device_count(Registry *registry) { return 1; }
static Device *device_at(Registry *registry, size_t index) { return &gpu; }
static int kind(Device *device) { return KIND_GPU; }
static BufferType *buffer_type(Device *device) { return &gpu_memory; }
static bool supports_type(Device *device, BufferType *type) { return type == &gpu_memory; }

/* With events, llama.cpp pipelines a prefill over its devices. Data is copied at once, so only a pass is waited for. */
static Event *new_event(Device *device) { return &event; }
static void free_event(Device *device, Event *unused) {}
static void queue_event(Stream *stream, Event *unused) {}
static void wait_for_event(Device *device, Event *unused) { wait_for_pass(&(Stream){.name = stream_name}); }

static void properties(Device *device, Properties *found) {
    *found = (Properties){LOCAL_GPU, LOCAL_GPU, .kind = KIND_GPU, .is_async = true, .has_events = true};
    cpu->memory(cpu, &found->free_bytes, &found->total_bytes);
}

static Stream *open_stream(Device *device, const char *options) {
    Stream *stream = cpu->open_stream(cpu, options);
    ggml_backend_cpu_set_n_threads(stream, 1);
    stream->name = stream_name;
    stream->record_event = stream->wait_for_event = queue_event;
    stream->device = &gpu;
    wait_for_pass = stream->synchronize;
    return stream;
}

Registry *ggml_backend_init(void) {
    static Registry registry = {API_VERSION, registry_name, device_count, device_at};
    cpu = ggml_backend_dev_by_type(KIND_CPU);

    gpu_memory = *cpu->buffer_type(cpu);
    gpu_memory.name = memory_name;
    gpu_memory.is_host = NULL;
    gpu_memory.device = &gpu;

    gpu = (Device){
        .name = device_name, .description = device_name, .memory = cpu->memory, .kind = kind, .properties = properties,
        .open_stream = open_stream, .buffer_type = buffer_type, .supports_op = cpu->supports_op, .supports_type = supports_type,
        .new_event = new_event, .free_event = free_event, .synchronize_event = wait_for_event, .registry = &registry};
    return &registry;
}
