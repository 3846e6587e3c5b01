// The part of CUDA's runtime, driver, cuBLAS and NVML interfaces that ggml calls. It stands in for all their headers.
// A change here compiles every kernel again, so the functions are defined in runtime/.
#pragma once
#include "intrinsics.h"

#define CUDART_VERSION 12040
#define CUBLAS_VER_MAJOR 12

namespace emu { struct Event; struct Graph; struct Blas; }
using cudaStream_t = emu::Stream *;
using cudaEvent_t = emu::Event *;
using cudaGraph_t = emu::Graph *;
using cudaGraphExec_t = emu::Graph *;
using cublasHandle_t = emu::Blas *;
using cudaGraphNode_t = void *;
using cublasLtHandle_t = void *;
using nvmlDevice_t = void *;
using CUdeviceptr = unsigned long long;
using CUmemGenericAllocationHandle = int;
using cudaError_t = int;
using CUresult = int;
using CUdevice = int;
using cublasStatus_t = int;
using cudaGraphNodeType = int;
using nvmlBrandType_t = int;
using cudaGraphExecUpdateResultInfo = int;

enum {
    cudaSuccess, cudaErrorInvalidValue, cudaErrorMemoryAllocation, cudaErrorInvalidConfiguration, cudaErrorInvalidResourceHandle,
    cudaErrorStreamCaptureUnsupported, cudaErrorGraphExecUpdateFailure, cudaErrorHostMemoryAlreadyRegistered,
};
enum { CUDA_SUCCESS, CUBLAS_STATUS_SUCCESS = 0, NVML_SUCCESS = 0, CUDA_ERROR_OUT_OF_MEMORY = cudaErrorMemoryAllocation };
enum { cudaHostRegisterPortable = 1, cudaHostRegisterMapped = 2, cudaHostRegisterReadOnly = 8 };
enum cudaMemcpyKind { cudaMemcpyHostToDevice, cudaMemcpyDeviceToHost, cudaMemcpyDeviceToDevice };
enum cudaDataType_t { CUDA_R_32F, CUDA_R_16F, CUDA_R_16BF };
enum cublasOperation_t { CUBLAS_OP_N, CUBLAS_OP_T };
enum cublasComputeType_t { CUBLAS_COMPUTE_32F, CUBLAS_COMPUTE_16F };
enum {  // Their values do not matter.
    cudaStreamNonBlocking, cudaEventDisableTiming, cudaStreamCaptureModeRelaxed, cudaDevAttrCooperativeLaunch,
    cudaDeviceScheduleSpin, cudaFuncAttributeMaxDynamicSharedMemorySize, cudaGraphNodeTypeKernel,
    cudaLaunchAttributeClusterDimension, cudaLaunchAttributeProgrammaticStreamSerialization,
    CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED, CU_MEM_ACCESS_FLAGS_PROT_READWRITE, CU_MEM_ALLOCATION_TYPE_PINNED,
    CU_MEM_ALLOC_GRANULARITY_RECOMMENDED, CU_MEM_LOCATION_TYPE_DEVICE,
    CUBLAS_DEFAULT_MATH, CUBLAS_TF32_TENSOR_OP_MATH, CUBLAS_GEMM_DEFAULT, CUBLAS_GEMM_DEFAULT_TENSOR_OP, CUBLAS_SIDE_RIGHT,
    CUBLAS_FILL_MODE_UPPER, CUBLAS_DIAG_NON_UNIT,
    NVML_BRAND_UNKNOWN, NVML_BRAND_QUADRO, NVML_BRAND_QUADRO_RTX, NVML_BRAND_NVIDIA_RTX,
};
#define cudaStreamPerThread ((cudaStream_t)2)

struct cudaDeviceProp {
    char name[256];
    size_t totalGlobalMem, sharedMemPerBlock, sharedMemPerBlockOptin;
    int major, minor, multiProcessorCount, warpSize, integrated, pciDomainID, pciBusID, pciDeviceID;
};
struct cudaFuncAttributes { int ptxVersion; };
struct cudaLaunchAttributeValue { uint3 clusterDim; int programmaticStreamSerializationAllowed; };
struct cudaLaunchAttribute { int id; cudaLaunchAttributeValue val; };
struct cudaLaunchConfig_t {
    dim3 gridDim, blockDim;
    size_t dynamicSmemBytes;
    cudaStream_t stream;
    cudaLaunchAttribute *attrs;
    int numAttrs;
};
struct CUmemAllocationProp { int type; struct { int type, id; } location; };
struct CUmemAccessDesc { struct { int type, id; } location; int flags; };

// runtime/devices.cpp
const char *cudaGetErrorString(int error);
int cuGetErrorString(int error, const char **text);
int cudaGetLastError();
int cudaRuntimeGetVersion(int *version);
int cudaGetDeviceCount(int *count);
int cudaGetDevice(int *index);
int cudaSetDevice(int index);
int cudaGetDeviceProperties(cudaDeviceProp *properties, int index);
int cudaDeviceGetPCIBusId(char *id, int size, int index);
int cudaDeviceGetAttribute(int *value, int attribute, int index);
int cudaDeviceCanAccessPeer(int *can, int index, int peer);
int cudaFuncGetAttributes(cudaFuncAttributes *attributes, const void *kernel);
int cuDeviceGet(int *device, int index);
int cuDeviceGetAttribute(int *value, int attribute, int device);
template <class Kernel> int cudaOccupancyMaxActiveBlocksPerMultiprocessor(int *blocks, Kernel, int, size_t) {
    *blocks = 2;
    return cudaSuccess;
}

// runtime/memory.cpp
int cudaMemGetInfo(size_t *free, size_t *total);
int cudaMalloc(void **address, size_t size);
int cudaFree(void *address);
int cudaMallocHost(void **address, size_t size);
int cudaFreeHost(void *address);
int cudaHostRegister(void *address, size_t size, unsigned flags);
int cudaHostUnregister(void *address);
int cudaHostGetDevicePointer(void **on_device, void *address, int flags);
int cuMemGetAllocationGranularity(size_t *size, const CUmemAllocationProp *, int option);
int cuMemAddressReserve(CUdeviceptr *address, size_t size, size_t alignment, CUdeviceptr wanted, int flags);
int cuMemCreate(CUmemGenericAllocationHandle *handle, size_t size, const CUmemAllocationProp *, int flags);
int cuMemMap(CUdeviceptr address, size_t size, size_t offset, CUmemGenericAllocationHandle handle, int flags);
int cuMemUnmap(CUdeviceptr address, size_t size);

// runtime/copies.cpp
int cudaMemcpy2DAsync(void *to, size_t to_pitch, const void *from, size_t from_pitch, size_t width, size_t height,
                      cudaMemcpyKind, cudaStream_t);
int cudaMemcpyAsync(void *to, const void *from, size_t size, cudaMemcpyKind, cudaStream_t);
int cudaMemcpyPeerAsync(void *to, int to_device, const void *from, int from_device, size_t size, cudaStream_t);
int cudaMemsetAsync(void *to, int value, size_t size, cudaStream_t);

// runtime/streams.cpp
int cudaDeviceSynchronize();
int cudaStreamCreateWithFlags(cudaStream_t *, unsigned flags);
int cudaStreamDestroy(cudaStream_t);
int cudaStreamSynchronize(cudaStream_t);
int cudaStreamWaitEvent(cudaStream_t, cudaEvent_t, unsigned flags = 0);
int cudaEventCreateWithFlags(cudaEvent_t *, unsigned flags);
int cudaEventDestroy(cudaEvent_t);
int cudaEventRecord(cudaEvent_t, cudaStream_t);
int cudaEventSynchronize(cudaEvent_t);

// runtime/graphs.cpp
int cudaStreamBeginCapture(cudaStream_t, int mode);
int cudaStreamEndCapture(cudaStream_t, cudaGraph_t *);
int cudaGraphDestroy(cudaGraph_t);
int cudaGraphInstantiate(cudaGraphExec_t *, cudaGraph_t, void *error_node, void *log, size_t log_size);
int cudaGraphExecUpdate(cudaGraphExec_t, cudaGraph_t, cudaGraphExecUpdateResultInfo *);
int cudaGraphExecDestroy(cudaGraphExec_t);
int cudaGraphLaunch(cudaGraphExec_t, cudaStream_t);

// runtime/cublas.cpp
#define GEMM_HEAD cublasHandle_t blas, cublasOperation_t a_op, cublasOperation_t b_op, int m, int n, int k, const void *alpha
const char *cublasGetStatusString(int error);
int cublasCreate(cublasHandle_t *);
int cublasDestroy(cublasHandle_t);
int cublasSetStream(cublasHandle_t, cudaStream_t);
int cublasGemmEx(GEMM_HEAD, const void *a, cudaDataType_t, int lda, const void *b, cudaDataType_t, int ldb, const void *beta,
                 void *c, cudaDataType_t, int ldc, cublasComputeType_t, int algorithm);
int cublasGemmBatchedEx(GEMM_HEAD, const void *a, cudaDataType_t, int lda, const void *b, cudaDataType_t, int ldb,
                        const void *beta, const void *c, cudaDataType_t, int ldc, int batch, cublasComputeType_t, int algorithm);
int cublasGemmStridedBatchedEx(GEMM_HEAD, const void *a, cudaDataType_t, int lda, long long a_stride, const void *b,
                               cudaDataType_t, int ldb, long long b_stride, const void *beta, void *c, cudaDataType_t, int ldc,
                               long long c_stride, int batch, cublasComputeType_t, int algorithm);
int cublasSgemm(GEMM_HEAD, const float *a, int lda, const float *b, int ldb, const float *beta, float *c, int ldc);
int cublasSgemmBatched(GEMM_HEAD, const void *a, int lda, const void *b, int ldb, const float *beta, const void *c, int ldc,
                       int batch);
int cublasSgemmStridedBatched(GEMM_HEAD, const float *a, int lda, long long a_stride, const float *b, int ldb,
                              long long b_stride, const float *beta, float *c, int ldc, long long c_stride, int batch);

// ggml takes only their types, and looks for a library that has them.
int nvmlInit_v2();
int nvmlShutdown();
int nvmlDeviceGetHandleByPciBusId_v2(const char *id, nvmlDevice_t *);
int nvmlDeviceGetBrand(nvmlDevice_t, nvmlBrandType_t *);

#define IGNORED(name) template <class... Arguments> inline int name(Arguments...) { return cudaSuccess; }
IGNORED(cudaFuncSetAttribute)
IGNORED(cudaSetDeviceFlags)
IGNORED(cuMemRelease)
IGNORED(cuMemSetAccess)
IGNORED(cuMemAddressFree)
IGNORED(cublasSetMathMode)
IGNORED(cublasSetWorkspace)

#define NOT_EMULATED(name) template <class... Arguments> inline int name(Arguments...) { emu::fail(#name " is not emulated"); }
NOT_EMULATED(cudaMallocManaged)
NOT_EMULATED(cudaDeviceEnablePeerAccess)
NOT_EMULATED(cudaLaunchCooperativeKernel)
NOT_EMULATED(cudaGraphGetNodes)
NOT_EMULATED(cudaGraphNodeGetType)
NOT_EMULATED(cudaGraphKernelNodeGetAttribute)
NOT_EMULATED(cublasLtCreate)
NOT_EMULATED(cublasLtDestroy)
NOT_EMULATED(cublasStrsmBatched)
#define cudaLaunchKernelEx(...) (emu::fail("only Hopper launches like this"), 0)
