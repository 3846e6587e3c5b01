// The operations in which a warp's lanes meet: shuffles, votes, and the tensor cores' instructions.
#include "runtime.h"

#define EACH_LANE for (int i = 0; i < warpSize; i++) if (Operands *lane = lanes[i])

namespace emu {
namespace {
// The shuffles of ggml's warp_reduce_sum and warp_reduce_max, in their order. A lane without a partner gets its own value.
template <class Combine> void butterfly(Operands *const *lanes, Combine combine) {
    float values[warpSize] = {}, before[warpSize];
    int width = 0;
    EACH_LANE {
        values[i] = bits<float>(lane->in[0]);
        width = lane->in[1];
    }
    for (int flip = width / 2; flip; flip /= 2) {
        memcpy(before, values, sizeof before);
        for (int i = 0; i < warpSize; i++) values[i] = combine(before[i], before[lanes[i ^ flip] ? i ^ flip : i]);
    }
    EACH_LANE *(uint64_t *)lane->out[0] = bits<uint64_t>(values[i]);
}
}  // namespace

void butterfly_sum(Operands *const *lanes) { butterfly(lanes, std::plus<float>()); }
void butterfly_max(Operands *const *lanes) { butterfly(lanes, [](float a, float b) { return fmaxf(a, b); }); }

void shuffle(Operands *const *lanes) {
    EACH_LANE *(uint64_t *)lane->out[0] = (lanes[lane->in[1]] ? lanes[lane->in[1]] : lane)->in[0];
}

void ballot(Operands *const *lanes) {
    uint64_t votes = 0;
    EACH_LANE votes |= uint64_t(lane->in[0] != 0) << i;
    EACH_LANE *(uint64_t *)lane->out[0] = votes;
}

void reduce_add(Operands *const *lanes) {
    uint64_t sum = 0;
    EACH_LANE sum += lane->in[0];
    EACH_LANE *(uint64_t *)lane->out[0] = sum;
}

// In the tensor cores' operations, lane i holds word i % 4 of row i / 4 of each 8 x 8 tile of 16-bit values.
void movmatrix(Operands *const *lanes) {
    const auto at = [&](int row, int column) { return uint16_t(lanes[4 * row + column / 2]->in[0] >> 16 * (column % 2)); };
    EACH_LANE *(uint32_t *)lane->out[0] = at(i % 4 * 2, i / 4) | at(i % 4 * 2 + 1, i / 4) << 16;
}

template <bool transposed> void ldmatrix(Operands *const *lanes) {
    for (int tile = 0; tile < 4 && lanes[0]->out[tile]; tile++) {
        const auto row = [&](int index) { return (const uint16_t *)lanes[8 * tile + index]->in[0]; };
        EACH_LANE *(uint32_t *)lane->out[tile] =
            transposed ? row(i % 4 * 2)[i / 4] | row(i % 4 * 2 + 1)[i / 4] << 16 : ((const uint32_t *)row(i / 4))[i % 4];
    }
}

// D[16][8] += A[16][k] B[k][8]. The inputs are A's words, and then B's. TF32 is not rounded, which would only hide faults.
template <class Sum, class Factor, int k> void mma(Operands *const *lanes) {
    using Wide = std::conditional_t<std::is_same_v<Sum, int>, int, float>;
    using Row = Wide __attribute__((vector_size(8 * sizeof(Wide))));
    constexpr int per_word = 4 / sizeof(Factor), b_words = k / 4 / per_word, a_words = 2 * b_words;
    Wide a[16][k];
    Row b[k], d[16] = {};
    for (int i = 0; i < warpSize; i++)
#pragma unroll
        for (int word = 0; word < a_words + b_words; word++)
#pragma unroll
            for (int part = 0; part < per_word; part++) {
                const Wide value = bits<Factor>(uint32_t(lanes[i]->in[word]) >> 8 * sizeof(Factor) * part);
                if (word < a_words) a[i / 4 + word % 2 * 8][(word / 2 * 4 + i % 4) * per_word + part] = value;
                else b[((word - a_words) * 4 + i % 4) * per_word + part][i / 4] = value;
            }
    for (int row = 0; row < 16; row++)
        for (int j = 0; j < k; j++) d[row] += a[row][j] * b[j];
    for (int i = 0; i < warpSize; i++)
        for (int j = 0; j < 4; j++) {
            Sum &sum = sizeof(Sum) == 2 ? ((Sum *)lanes[i]->out[j / 2])[j % 2] : *(Sum *)lanes[i]->out[j];
            sum = Wide(sum) + d[i / 4 + j / 2 * 8][i % 4 * 2 + j % 2];
        }
}

template void ldmatrix<false>(Operands *const *);
template void ldmatrix<true>(Operands *const *);
template void mma<int, int8_t, 16>(Operands *const *);
template void mma<int, int8_t, 32>(Operands *const *);
template void mma<half, half, 16>(Operands *const *);
template void mma<float, half, 16>(Operands *const *);
template void mma<float, nv_bfloat16, 16>(Operands *const *);
template void mma<float, float, 8>(Operands *const *);
}  // namespace emu
