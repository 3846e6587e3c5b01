/* Registers a ggml device for each card file in VIRTUAL_GPU_CARDS, a list with colons, when the library is loaded.
 * The library links to llama.cpp's, so it can take that one's place in DSD_LLAMA_LIBRARY.
 */
#include "virtual_gpu.h"

enum { MAX_CARDS = 8, MIN_OFFLOAD_ROWS = 32 };

static Card cards[MAX_CARDS];
static size_t card_count;

static const char *stream_name(Stream *stream) { return card_of(stream->device)->state->name; }

static void synchronize(Stream *stream) {
    wait_for(card_of(stream->device));
    report_failure(stream);
}

static void set_async(Stream *stream, Tensor *tensor, const void *data, size_t offset, size_t size) {
    upload(card_of(stream->device), tensor, data, offset, size);
}

static void get_async(Stream *stream, const Tensor *tensor, void *data, size_t offset, size_t size) {
    download(card_of(stream->device), tensor, data, offset, size);
}

/* With events, llama.cpp loads weights through small pinned buffers, as on CUDA. Data is copied at once, so they do nothing. */
static Event *new_event(Device *device) { return &card_of(device)->event; }
static void ignore_event(Device *device, Event *event) {}
static void queue_event(Stream *stream, Event *event) {}

static void close_stream(Stream *stream) {
    StreamState *state = stream->context;
    ggml_backend_free(state->cpu);
    free(state);
    free(stream);
}

static Stream *open_stream(Device *device, const char *options) {
    StreamState *state = calloc(1, sizeof *state);
    state->cpu = ggml_backend_cpu_init();
    ggml_backend_cpu_set_n_threads(state->cpu, 1);
    Stream *stream = malloc(sizeof *stream);
    *stream = (Stream){
        .guid = "dsd virtual gpu", .name = stream_name, .free = close_stream, .set_async = set_async, .get_async = get_async,
        .synchronize = synchronize, .compute = compute_graph, .record_event = queue_event, .wait_for_event = queue_event,
        .optimize = ggml_flash_attn_ext_rows ? keep_fused_inputs : NULL, .device = device, .context = state};
    return stream;
}

static const char *device_name(Device *device) { return card_of(device)->state->name; }
static const char *description(Device *device) { return card_of(device)->state->product; }
static int kind(Device *device) { return card_of(device)->state->kind; }
static BufferType *device_type(Device *device) { return &card_of(device)->device_type; }
static BufferType *pinned_type(Device *device) { return &cards[0].pinned_type; }
static bool supports_op(Device *device, const Tensor *node) { return true; }
static bool supports_type(Device *device, BufferType *type) { return type == device_type(device); }

/* For enough rows, llama.cpp's GPU backends compute a layer in host memory too, whose weights are uploaded for each pass.
 * CUDA takes another number of rows from the same variable.
 */
static bool offloads_op(Device *device, const Tensor *node) {
    const char *stated = getenv("GGML_OP_OFFLOAD_MIN_BATCH");
    int min_rows = stated ? atoi(stated) : MIN_OFFLOAD_ROWS;
    if (is_op(node, "GET_ROWS")) return false;
    if (is_op(node, "MUL_MAT_ID") || is_op(node, "ROPE")) return node->ne[2] >= min_rows;
    return (is_op(node, "MUL_MAT") ? node->ne[1] : ggml_nrows(node)) >= min_rows;
}

static void memory(Device *device, size_t *left, size_t *total) {
    Card *card = card_of(device);
    take_memory(card, 0); /* Even a query creates the driver's context. */
    int64_t own_free = card->state->total_bytes - card->state->used[card->slot];
    *left = card->state->counts_one_process ? fmax(0, own_free) : fmax(0, free_bytes(card));
    *total = card->state->total_bytes;
}

static void properties(Device *device, Properties *found) {
    *found = (Properties){
        device_name(device), description(device), .kind = kind(device), .bus_id = card_of(device)->state->bus_id,
        .is_async = true, .has_pinned_memory = true, .has_events = true};
    memory(device, &found->free_bytes, &found->total_bytes);
}

static const char *registry_name(Registry *registry) { return "Virtual"; }
static size_t device_count(Registry *registry) { return card_count; }
static Device *device_at(Registry *registry, size_t index) { return &cards[index].device; }

__attribute__((constructor)) static void register_cards(void) {
    static Registry registry = {API_VERSION, registry_name, device_count, device_at};
    const char *listed = getenv("VIRTUAL_GPU_CARDS");
    if (!listed || !*listed) return;
    for (char *rest = strdupa(listed); rest;) {
        assert(card_count < MAX_CARDS);
        Card *card = &cards[card_count++];
        open_card(card, strsep(&rest, ":"));
        init_buffer_types(card);
        card->event.device = &card->device;
        card->device = (Device){
            .name = device_name, .description = description, .memory = memory, .kind = kind, .properties = properties,
            .open_stream = open_stream, .buffer_type = device_type, .pinned_type = pinned_type, .supports_op = supports_op,
            .supports_type = supports_type, .offloads_op = offloads_op, .new_event = new_event, .free_event = ignore_event,
            .synchronize_event = ignore_event, .registry = &registry, .context = card};
    }
    ggml_backend_register(&registry);
}
