/* Takes attention and most of the LM head off the CPU, so that a thin model with a real vocabulary and 100,000 tokens of context
 * fits into an emulated GPU's time. All of the host's work remains: masks, KV cells, graphs, logits and sampling.
 *
 * It shortens the tensors while a graph is computed. Preload it before device_time.c; agent_models.py writes models that suit it.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

enum {
    COMPUTED_LOGITS = 4096, /* The other tokens get fixed, low logits. */
    ATTENDED_CELLS = 16,
    MAX_VOCABULARY = 1 << 19,
    MAX_CUTS = 512,
};

/* The fields of a ggml tensor up to its name. */
struct tensor {
    char type_and_buffer[16];
    int64_t ne[4];
    size_t nb[4];
    int op, params_and_flags[17];
    struct tensor *src[10];
    void *view[2];
    char *data, name[64];
};

/* The shortened dimensions, each with its original length. */
struct cuts {
    int count;
    int64_t *dimensions[MAX_CUTS], lengths[MAX_CUTS];
};

static int (*compute)(void *graph, void *plan);
static int (*node_count)(void *graph);
static struct tensor *(*node_at)(void *graph, int index);
static const char *(*op_name)(int op);
static float low_logits[MAX_VOCABULARY];

/* Looks ggml's functions up through its caller, since Python does not load it into the global scope. */
static void initialise(void *return_address) {
    Dl_info caller;
    dladdr(return_address, &caller);
    void *library = dlopen(caller.dli_fname, RTLD_NOW | RTLD_NOLOAD);
    node_count = dlsym(library, "ggml_graph_n_nodes");
    node_at = dlsym(library, "ggml_graph_node");
    op_name = dlsym(library, "ggml_op_name");
    for (int token = 0; token < MAX_VOCABULARY; token++) low_logits[token] = 4 * (drand48() + drand48() + drand48()) - 10;
    compute = dlsym(RTLD_NEXT, "ggml_graph_compute");
}

static void cut(struct cuts *cuts, int64_t *dimension, int64_t length) {
    if (cuts->count == MAX_CUTS) abort();
    cuts->dimensions[cuts->count] = dimension;
    cuts->lengths[cuts->count++] = *dimension;
    *dimension = length;
}

int ggml_graph_compute(void *graph, void *plan) {
    if (!compute) initialise(__builtin_return_address(0));
    struct cuts cuts = {0};
    struct tensor *logits = NULL;
    for (int index = 0; index < node_count(graph); index++) {
        struct tensor *node = node_at(graph, index);
        if (!strcmp(op_name(node->op), "FLASH_ATTN_EXT")) {
            cut(&cuts, &node->src[1]->ne[1], ATTENDED_CELLS);
            cut(&cuts, &node->src[2]->ne[1], ATTENDED_CELLS);
        } else if (!strcmp(node->name, "result_output") && node->ne[0] > COMPUTED_LOGITS) {
            logits = node;
            cut(&cuts, &node->src[0]->ne[1], COMPUTED_LOGITS);
            cut(&cuts, &node->ne[0], COMPUTED_LOGITS);
        }
    }
    int status = compute(graph, plan);
    while (cuts.count--) *cuts.dimensions[cuts.count] = cuts.lengths[cuts.count];
    for (int row = 0; logits && row < logits->ne[1]; row++) {
        float *values = (float *)(logits->data + row * logits->nb[1]);
        memcpy(values + COMPUTED_LOGITS, low_logits, sizeof(float) * (logits->ne[0] - COMPUTED_LOGITS));
    }
    return status;
}
