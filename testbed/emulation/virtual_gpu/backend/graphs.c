/* Logs each graph, and keeps the card busy for its roofline time: the slower of reading its operands and of its arithmetic. */
#include "virtual_gpu.h"

#define LENGTH(array) (sizeof(array) / sizeof *(array))

enum { MAX_PROBES = 8, FIRST_REPLAY = 2 /* CUDA replays a graph from its third equal run on. */ };
static const double KERNEL_LAUNCH_SECONDS = 1e-6;

static double seconds_of(const Tensor *node, const CardState *card) {
    const Tensor *weights = node->src[0], *queries = node->src[0], *keys = node->src[1];
    double bytes, operations;
    if (ggml_is_empty(node)) return 0;
    if (is_op(node, "FLASH_ATTN_EXT")) {
        bytes = 2.0 * ggml_row_size(keys->type, ggml_nelements(keys));
        operations = 4.0 * ggml_nelements(queries) * keys->ne[1];
    } else if (is_op(node, "MUL_MAT") || is_op(node, "MUL_MAT_ID")) {
        /* Each of a mixture's ne[2] rows chooses ne[1] experts at random. */
        double unread = is_op(node, "MUL_MAT") ? 0 : pow(1 - (double)node->ne[1] / weights->ne[2], node->ne[2]);
        bytes = (1 - unread) * ggml_nbytes(weights);
        operations = 2.0 * ggml_nelements(node) * weights->ne[0];
    } else {
        return KERNEL_LAUNCH_SECONDS;
    }
    return fmax(bytes / card->bandwidth, operations / card->flops);
}

static uint64_t with_layout(uint64_t sum, const Tensor *tensor) {
    for (int i = 0; i < 4; i++) sum = hash(sum + tensor->ne[i]) + tensor->nb[i];
    return hash(sum + (uintptr_t)tensor->data);
}

/* Adds what CUDA compares with a node's previous run. A source matters too: of an input, such as the mask, no node tells. */
static uint64_t with_node(uint64_t sum, const Tensor *node) {
    sum = with_layout(sum + node->op, node);
    for (size_t i = 0; i < LENGTH(node->op_params); i++) sum = sum * 1048573 + node->op_params[i];
    for (size_t i = 0; i < LENGTH(node->src); i++)
        if (node->src[i]) sum = with_layout(sum, node->src[i]);
    return sum;
}

/* Returns the record of a graph's previous run. Like CUDA, it knows a graph by its first node. */
static SeenGraph *previous_run(StreamState *stream, const Tensor *first) {
    SeenGraph *seen;
    for (int probe = 0; probe < MAX_PROBES; probe++) {
        seen = &stream->seen[(hash((uintptr_t)first) + probe) % MAX_GRAPHS];
        if (!seen->first || seen->first == first) break;
    }
    return seen;
}

/* Like Metal, a wait only logs the failure of the latest graph, and forgets that of an earlier one. Later graphs are refused. */
void report_failure(Stream *stream) {
    StreamState *state = stream->context;
    if (!state->last_graph_failed) return;
    ggml_log_internal(LOG_ERROR, "ggml_metal_synchronize: error: command buffer 0 failed with status 5\n");
    ggml_log_internal(LOG_ERROR, "error: Insufficient Memory (00000008:kIOGPUCommandBufferCallbackErrorOutOfMemory)\n");
    state->has_error = true;
}

/* A trimmed head multiplies by one or two views of the LM head. */
static void note_logits(const Tensor *node) {
    const Tensor *matrix = node->src[0];
    if (!is_op(node, "MUL_MAT") || !matrix->view_src) computed_logits = (struct TokenRange){0};
    else if (!matrix->view_offset) computed_logits = (struct TokenRange){node->ne[0], matrix->view_src->ne[1]};
    else computed_logits.tail = matrix->view_offset / matrix->nb[1];
}

int compute_graph(Stream *stream, Graph *graph) {
    Card *card = card_of(stream->device);
    StreamState *state = stream->context;
    Tensor **nodes = ggml_graph_nodes(graph);
    int count = ggml_graph_n_nodes(graph);
    if (state->has_error) return FAILED;
    if (!count) return SUCCESS;

    uint64_t shape = count;
    int64_t rows = 0, cells = 0, logits = 0;
    double seconds = 0;
    for (int i = 0; i < count; i++) {
        const Tensor *node = nodes[i];
        shape = with_node(shape, node);
        seconds += seconds_of(node, card->state);
        if (is_op(node, "ROPE")) rows = node->ne[2];
        if (is_op(node, "FLASH_ATTN_EXT")) cells = fmax(cells, node->src[1]->ne[1]);
        if (is_op(node, "MUL_MAT") && strstr(node->src[0]->name, "nextn.eh_proj")) state->is_head = true;
        if (node->op != OP_NONE && !strcmp(node->name, "result_output")) logits = node->ne[1], note_logits(node);
    }
    if (role != DRAFTER) role = state->is_head ? HEAD : STAGE;
    SeenGraph *seen = previous_run(state, nodes[0]);
    bool has_known_id = graph->id && graph->id == seen->id;
    assert(!has_known_id || seen->shape == shape); /* CUDA would replay the previous graph. */
    *seen = (SeenGraph){nodes[0], graph->id, shape, seen->shape == shape ? seen->repeats + 1 : 0};
    dprintf(card->log, "graph %d %d %ld %ld %ld %d %d %.0f\n",
            getpid(), role, rows, logits, cells, seen->repeats, has_known_id, seconds * 1e9);
    occupy(card, seconds);
    state->last_graph_failed = card->state->graphs_until_failure > 0 && !--card->state->graphs_until_failure;
    bool is_stale = card->state->replays_stale_graphs && seen->repeats >= FIRST_REPLAY;
    if (state->last_graph_failed || is_stale) return SUCCESS;
    return card->state->computes ? ggml_backend_graph_compute(state->cpu, graph) : SUCCESS;
}
