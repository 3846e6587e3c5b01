/* Device memory and pinned host memory. A hollow card's memory is only address space, so a host access to it is a crash. */
#include "virtual_gpu.h"

enum { MAX_BUFFERS = 256, ALIGNMENT = 128, ZERO_BYTES = 8 * MIB };
typedef struct { Buffer *buffer; Card *card; char *base; size_t size; bool is_pinned, holds_data; } Mapping;

/* The layout of ggml's buffer differs between releases, so its `context` field is not used. */
static Mapping *mapping_of(Buffer *buffer) {
    static Mapping mappings[MAX_BUFFERS];
    for (int i = 0;; i++) {
        assert(i < MAX_BUFFERS);
        if (mappings[i].buffer == buffer) return &mappings[i];
    }
}

static void *base_of(Buffer *buffer) { return mapping_of(buffer)->base; }

static void clear(Buffer *buffer, uint8_t value) {
    Mapping *mapping = mapping_of(buffer);
    if (mapping->holds_data) memset(mapping->base, value, mapping->size);
}

static void fill(Buffer *buffer, Tensor *tensor, uint8_t value, size_t offset, size_t size) {
    if (mapping_of(buffer)->holds_data) memset(tensor->data + offset, value, size);
}

static void set(Buffer *buffer, Tensor *tensor, const void *data, size_t offset, size_t size) {
    Mapping *mapping = mapping_of(buffer);
    if (mapping->is_pinned) {
        memcpy(tensor->data + offset, data, size);
    } else {
        upload(mapping->card, tensor, data, offset, size);
        wait_for(mapping->card);
    }
}

static void get(Buffer *buffer, const Tensor *tensor, void *data, size_t offset, size_t size) {
    Mapping *mapping = mapping_of(buffer);
    if (mapping->is_pinned) {
        memcpy(data, tensor->data + offset, size);
    } else {
        download(mapping->card, tensor, data, offset, size);
        wait_for(mapping->card);
    }
}

/* Copies within a card's memory. For any other source, ggml goes through the host. */
static bool copy(Buffer *buffer, const Tensor *source, Tensor *target) {
    Mapping *mapping = mapping_of(buffer);
    if (mapping->is_pinned || ggml_backend_buffer_get_type(source->buffer) != &mapping->card->device_type) return false;
    if (mapping->holds_data) memcpy(target->data, source->data, ggml_nbytes(source));
    return true;
}

/* A hollow model's matrices are zeros, so those in pinned memory all lie on the same few pages. They still count as resident. */
static int share_zero_pages(Buffer *buffer, Tensor *tensor) {
    static int zeros = -1;
    Mapping *mapping = mapping_of(buffer);
    bool is_matrix = strstr(tensor->name, ".weight") && !strchr(tensor->name, '#') && ggml_is_quantized(tensor->type);
    if (mapping->card->state->computes || !mapping->is_pinned || tensor->view_src || !is_matrix) return SUCCESS;
    if (zeros < 0 && ftruncate(zeros = memfd_create("zeros", MFD_CLOEXEC), ZERO_BYTES)) abort();
    uintptr_t page = getpagesize(), start = (uintptr_t)tensor->data, end = (start + ggml_nbytes(tensor)) / page * page;
    for (uintptr_t at = (start + page - 1) / page * page; at < end; at += ZERO_BYTES)
        mmap((void *)at, fmin(end - at, ZERO_BYTES), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED | MAP_POPULATE, zeros, 0);
    return SUCCESS;
}

static void release(Buffer *buffer) {
    Mapping *mapping = mapping_of(buffer);
    Card *card = mapping->card;
    munmap(mapping->base, mapping->size);
    if (mapping->is_pinned) card->state->pinned[card->slot] -= mapping->size;
    else take_memory(card, -(int64_t)mapping->size);
    mapping->buffer = NULL;
}

static bool is_pinned(BufferType *type) { return type == &card_of(type->device)->pinned_type; }

static Buffer *allocate(BufferType *type, size_t size) {
    Card *card = card_of(type->device);
    if (!take_memory(card, is_pinned(type) ? 0 : size)) return NULL;
    if (is_pinned(type)) card->state->pinned[card->slot] += size;
    bool holds_data = is_pinned(type) || card->state->computes;
    char *base = mmap(NULL, size, holds_data ? PROT_READ | PROT_WRITE : PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    assert(base != MAP_FAILED);
    BufferCalls calls = {
        .free = release, .base = base_of, .init_tensor = share_zero_pages, .fill = fill, .set = set, .get = get,
        .copy = copy, .clear = clear};
    Buffer *buffer = ggml_backend_buffer_init(type, calls, base, size);
    *mapping_of(NULL) = (Mapping){buffer, card, base, size, is_pinned(type), holds_data};
    return buffer;
}

/* As on CUDA, attention over a quantised cache needs memory for a copy in 16 bits, unless it has very few rows. */
static size_t size_on_device(BufferType *type, const Tensor *tensor) {
    bool expands = is_op(tensor, "FLASH_ATTN_EXT") && ggml_is_quantized(tensor->src[1]->type) && tensor->src[0]->ne[1] > 2;
    return ggml_nbytes(tensor) + (expands ? 2 * (ggml_nelements(tensor->src[1]) + ggml_nelements(tensor->src[2])) : 0);
}

/* On llama.cpp 1.0, CUDA fuses the weighted sum of experts. Its inputs stay until its end, which enlarges the compute buffer. */
void keep_fused_inputs(Stream *stream, Graph *graph, Lifetimes *lifetimes) {
    if (strncmp(card_of(stream->device)->state->name, "CUDA", 4)) return;
    Tensor *weighted = NULL;
    for (int i = 0; i < ggml_graph_n_nodes(graph); i++) {
        Tensor *node = ggml_graph_nodes(graph)[i];
        if (is_op(node, "MUL") && strstr(node->name, "ffn_moe_weighted")) weighted = node;
        if (!weighted || !strstr(node->name, "ffn_moe_out")) continue;
        lifetimes->extend(lifetimes->scheduler, weighted->src[0], node);
        lifetimes->extend(lifetimes->scheduler, weighted->src[1], node);
        weighted = NULL;
    }
}

static const char *type_name(BufferType *type) { return is_pinned(type) ? "Virtual_Host" : card_of(type->device)->state->name; }
static size_t alignment(BufferType *type) { return ALIGNMENT; }

void init_buffer_types(Card *card) {
    card->device_type = card->pinned_type =
        (BufferType){.name = type_name, .allocate = allocate, .alignment = alignment, .is_host = is_pinned, .device = &card->device};
    card->device_type.tensor_size = size_on_device;
}
