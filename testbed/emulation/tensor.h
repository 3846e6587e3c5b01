/* The fields of a ggml tensor up to its name, for libraries that are built without llama.cpp's headers. */
#include <stddef.h>
#include <stdint.h>

/* The name of the device of local_gpu.c, of its buffers and of its streams. */
#define LOCAL_GPU "LocalGpu"

enum { FLAG_OUTPUT = 2, FLAG_COMPUTE = 16 };

struct tensor {
    int type;
    void *buffer;
    int64_t ne[4];
    size_t nb[4];
    int op, params[16], flags;
    struct tensor *src[10];
    struct tensor *view_source;
    size_t view_offset;
    char *data, name[64];
};
