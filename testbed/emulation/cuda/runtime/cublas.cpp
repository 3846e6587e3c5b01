// cuBLAS's matrix products, as plain loops with sums of 32 bits.
#include "runtime.h"

using namespace emu;

struct emu::Blas { Stream *stream; };

namespace {
float load(const void *data, cudaDataType_t type, size_t at) {
    if (type == CUDA_R_32F) return ((float *)data)[at];
    return type == CUDA_R_16F ? float(((half *)data)[at]) : float(((nv_bfloat16 *)data)[at]);
}

void store(void *data, cudaDataType_t type, size_t at, float value) {
    if (type == CUDA_R_32F) ((float *)data)[at] = value;
    else if (type == CUDA_R_16F) ((half *)data)[at] = value;
    else ((nv_bfloat16 *)data)[at] = value;
}

// A batch of matrices in column order.
struct Matrices {
    const void *data;
    cudaDataType_t type;
    int leading;
    long long stride;
    bool is_listed;  // `data` is then an array of their addresses, on the card.

    void *operator[](int index) const {
        return is_listed ? ((void **)data)[index] : (char *)data + index * stride * (type == CUDA_R_32F ? 4 : 2);
    }

    // Returns one matrix as [count][k], from its columns or its rows.
    std::vector<float> vectors(int index, size_t count, size_t k, bool are_columns) const {
        std::vector<float> values(count * k);
        const void *matrix = (*this)[index];
        for (size_t i = 0; i < count; i++)
            for (size_t j = 0; j < k; j++) values[i * k + j] = load(matrix, type, are_columns ? i * leading + j : j * leading + i);
        return values;
    }
};

float dot(const float *one, const float *other, int k) {
    float sum = 0;
#pragma clang loop vectorize(enable)
    for (int j = 0; j < k; j++) sum += one[j] * other[j];
    return sum;
}

int gemm(GEMM_HEAD, Matrices a, Matrices b, const void *beta, Matrices c, int batch, cublasComputeType_t compute_type) {
    LOCKED;
    const bool transposes_a = a_op == CUBLAS_OP_T, transposes_b = b_op == CUBLAS_OP_T;
    const bool overlaps = a.leading < (transposes_a ? k : m) || b.leading < (transposes_b ? n : k) || c.leading < m;
    if (overlaps) return refuse(cudaErrorInvalidValue);
    const cudaDataType_t scalar = compute_type == CUBLAS_COMPUTE_16F ? CUDA_R_16F : CUDA_R_32F;
    const float new_weight = load(alpha, scalar, 0), old_weight = load(beta, scalar, 0);
    return submit_kernel(blas->stream, "cublas_gemm", [=] {
        for (int index = 0; index < batch; index++) {
            const auto left = a.vectors(index, m, k, transposes_a), right = b.vectors(index, n, k, !transposes_b);
            for (size_t column = 0; column < n; column++)
                for (size_t row = 0; row < m; row++) {
                    const size_t at = column * c.leading + row;
                    const float old = old_weight ? old_weight * load(c[index], c.type, at) : 0;  // It may be NaN.
                    store(c[index], c.type, at, old + new_weight * dot(&left[row * k], &right[column * k], k));
                }
        }
    });
}
}  // namespace

#define HEAD blas, a_op, b_op, m, n, k, alpha

int cublasGemmStridedBatchedEx(GEMM_HEAD, const void *a, cudaDataType_t a_type, int lda, long long a_stride, const void *b,
                               cudaDataType_t b_type, int ldb, long long b_stride, const void *beta, void *c,
                               cudaDataType_t c_type, int ldc, long long c_stride, int batch, cublasComputeType_t type, int) {
    return gemm(HEAD, {a, a_type, lda, a_stride}, {b, b_type, ldb, b_stride}, beta, {c, c_type, ldc, c_stride}, batch, type);
}

int cublasGemmBatchedEx(GEMM_HEAD, const void *a, cudaDataType_t a_type, int lda, const void *b, cudaDataType_t b_type, int ldb,
                        const void *beta, const void *c, cudaDataType_t c_type, int ldc, int batch, cublasComputeType_t type, int) {
    return gemm(HEAD, {a, a_type, lda, 0, true}, {b, b_type, ldb, 0, true}, beta, {c, c_type, ldc, 0, true}, batch, type);
}

int cublasGemmEx(GEMM_HEAD, const void *a, cudaDataType_t a_type, int lda, const void *b, cudaDataType_t b_type, int ldb,
                 const void *beta, void *c, cudaDataType_t c_type, int ldc, cublasComputeType_t type, int) {
    return gemm(HEAD, {a, a_type, lda}, {b, b_type, ldb}, beta, {c, c_type, ldc}, 1, type);
}

int cublasSgemmStridedBatched(GEMM_HEAD, const float *a, int lda, long long a_stride, const float *b, int ldb, long long b_stride,
                              const float *beta, float *c, int ldc, long long c_stride, int batch) {
    return cublasGemmStridedBatchedEx(HEAD, a, CUDA_R_32F, lda, a_stride, b, CUDA_R_32F, ldb, b_stride, beta, c, CUDA_R_32F, ldc,
                                      c_stride, batch, CUBLAS_COMPUTE_32F, 0);
}

int cublasSgemmBatched(GEMM_HEAD, const void *a, int lda, const void *b, int ldb, const float *beta, const void *c, int ldc,
                       int batch) {
    return cublasGemmBatchedEx(HEAD, a, CUDA_R_32F, lda, b, CUDA_R_32F, ldb, beta, c, CUDA_R_32F, ldc, batch, CUBLAS_COMPUTE_32F, 0);
}

int cublasSgemm(GEMM_HEAD, const float *a, int lda, const float *b, int ldb, const float *beta, float *c, int ldc) {
    return cublasSgemmStridedBatched(HEAD, a, lda, 0, b, ldb, 0, beta, c, ldc, 0, 1);
}

int cublasCreate(Blas **blas) {
    *blas = new Blas{};
    return CUBLAS_STATUS_SUCCESS;
}

int cublasDestroy(Blas *blas) {
    delete blas;
    return CUBLAS_STATUS_SUCCESS;
}

int cublasSetStream(Blas *blas, Stream *stream) {
    blas->stream = stream;
    return CUBLAS_STATUS_SUCCESS;
}

const char *cublasGetStatusString(int error) { return cudaGetErrorString(error); }
