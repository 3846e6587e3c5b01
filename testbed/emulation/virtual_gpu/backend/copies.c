/* Counts the copies between host and card, and makes up a hollow card's results. Tensors are known by llama.cpp's names.
 * Hidden states and logits are noise, in which the logits favour one token. Both depend on a row's position alone, so a
 * row that is computed again in another pass gives the same.
 */
#include "virtual_gpu.h"

enum { MAX_ROWS = 1 << 16, NOISE_PERIOD = 65521, FAVOURITE_LOGIT = 30 };
enum { FIRST_WORD = 1000, WORDS = 9000 }; /* These tokens are words in all of vocabulary.py's vocabularies. */

Role role = STAGE;
struct TokenRange computed_logits;
static int32_t positions[MAX_ROWS], output_rows[MAX_ROWS];

static void count_copy(Card *card, Copies *by_content, const Tensor *tensor, size_t size) {
    Content content = ACTIVATIONS;
    if (strstr(tensor->name, "cache_r_l") || strstr(tensor->name, "cache_s_l")) content = STATES;
    else if (strstr(tensor->name, "cache_")) content = role == DRAFTER ? DRAFTER_KV_CACHE : KV_CACHE;
    else if (strstr(tensor->name, "blk.") || strstr(tensor->name, ".weight")) content = WEIGHTS;
    by_content[content].count++;
    by_content[content].bytes += size;
    occupy(card, size / card->state->bus_bandwidth);
}

void upload(Card *card, Tensor *tensor, const void *data, size_t offset, size_t size) {
    count_copy(card, card->state->up, tensor, size);
    if (card->state->computes) memcpy(tensor->data + offset, data, size);
    else if (!strcmp(tensor->name, "blk.0.attn_norm.weight") && memmem(data, size, "drafter", 7)) role = DRAFTER;

    if (tensor->type != TYPE_I32 || offset || size > sizeof positions) return;
    if (strstr(tensor->name, "out_ids")) memcpy(output_rows, data, size);
    if (strstr(tensor->name, "inp_pos")) {
        memcpy(positions, data, size);
        dprintf(card->log, "pass %d %d\n", getpid(), positions[0]);
    }
}

static void fill_with_noise(float *data, size_t count, uint64_t phase) {
    static float noise[2 * NOISE_PERIOD];
    if (!noise[0])
        for (int i = 0; i < 2 * NOISE_PERIOD; i++) noise[i] = hash(i % NOISE_PERIOD + 1) % 200001 / 1e5 - 1;
    for (size_t at = 0; at < count; at += NOISE_PERIOD)
        memcpy(data + at, noise + phase % NOISE_PERIOD, sizeof(float) * fmin(count - at, NOISE_PERIOD));
}

/* Fills `count` values of a tensor from the value `first` on. Only logits skip the rows that have no output. */
static void fill_rows(float *data, size_t first, size_t count, size_t width, bool are_logits) {
    for (size_t at = first, next; at < first + count; at = next) {
        size_t row = at / width % MAX_ROWS;
        next = fmin(at - at % width + width, first + count);
        fill_with_noise(data + at - first, next - at, hash(positions[are_logits ? output_rows[row] : row] + 1) + at % width);
    }
}

/* The experts of a row must exist, and differ from each other. */
static void choose_experts(int32_t *data, size_t count, size_t experts) {
    for (size_t i = 0; i < count; i++) data[i] = (hash(i / experts + 1) + i) % experts;
}

static void favour_tokens(float *logits, size_t first_row, size_t rows, size_t vocab_size, double acceptance) {
    for (size_t row = 0; row < rows; row++) {
        /* A head's row has the position of its hidden state, which is one before that of its token. */
        uint64_t dice = hash(positions[output_rows[first_row + row]] + (role == HEAD ? 2 : 1));
        bool is_wrong = role != STAGE && hash(dice) % 1000 >= 1000 * acceptance;
        logits[row * vocab_size + (FIRST_WORD + dice % WORDS + is_wrong) % vocab_size] = FAVOURITE_LOGIT;
    }
}

/* Moves whole rows of logits to where a trimmed head's products would have left their parts. */
static void trim(float *logits, size_t rows, size_t vocab_size) {
    size_t stop = computed_logits.stop, tail = computed_logits.tail, rest = vocab_size - tail;
    float *tails = malloc(sizeof(float) * rows * rest);
    for (size_t row = 0; row < rows; row++) memcpy(tails + row * rest, logits + row * vocab_size + tail, sizeof(float) * rest);
    for (size_t row = 0; row < rows; row++) memmove(logits + row * stop, logits + row * vocab_size, sizeof(float) * stop);
    memcpy(logits + rows * stop, tails, sizeof(float) * rows * rest);
    free(tails);
}

void download(Card *card, const Tensor *tensor, void *data, size_t offset, size_t size) {
    count_copy(card, card->state->down, tensor, size);
    if (card->state->computes) {
        memcpy(data, tensor->data + offset, size);
    } else if (tensor->type == TYPE_I32) {
        choose_experts(data, size / sizeof(int32_t), (tensor->view_src ? tensor->view_src : tensor)->ne[0]);
    } else if (tensor->type == TYPE_F32) {
        bool are_logits = !strcmp(tensor->name, "result_output");
        fill_rows(data, offset / sizeof(float), size / sizeof(float), tensor->ne[0], are_logits);
        if (are_logits)
            favour_tokens(data, offset / tensor->nb[1], size / tensor->nb[1], tensor->ne[0], card->state->acceptance);
        if (are_logits && computed_logits.stop) trim(data, size / tensor->nb[1], tensor->ne[0]);
    } else {
        memset(data, 0, size);
    }
}
