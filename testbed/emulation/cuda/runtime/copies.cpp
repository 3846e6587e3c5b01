// Copies and fills. Each must name the right direction, and stay within a card's memory.
#include <string>

#include "runtime.h"

using namespace emu;

int cudaMemcpy2DAsync(void *to, size_t to_pitch, const void *from, size_t from_pitch, size_t width, size_t height,
                      cudaMemcpyKind kind, Stream *stream) {
    LOCKED;
    if (!width || !height) return cudaSuccess;
    stream = resolve(stream);
    const bool is_up = kind == cudaMemcpyHostToDevice, is_down = kind == cudaMemcpyDeviceToHost;
    const size_t to_size = (height - 1) * to_pitch + width, from_size = (height - 1) * from_pitch + width;
    const bool has_right_ends = is_on_card(to, to_size) != is_down && is_on_card(from, from_size) != is_up;
    if (!has_right_ends || width > min(to_pitch, from_pitch)) return refuse(cudaErrorInvalidValue);

    // CUDA stages an upload from pageable memory at once, and a download into it returns only when it is complete.
    const bool is_staged = is_up && is_pageable(from), is_blocking = is_down && is_pageable(to);
    if (stream->capture && (is_staged || is_blocking)) return refuse(cudaErrorStreamCaptureUnsupported);
    if (!stream->capture) log_event("copy");
    if (IS_DRY && !is_down) return cudaSuccess;
    const auto staged = std::make_shared<std::string>((const char *)from, is_staged ? from_size : 0);
    submit(stream, Kind::COPY, "a copy", ANY_CARD, [=] {
        const char *source = is_staged ? staged->data() : (const char *)from;
        for (size_t row = 0; row < height; row++) memmove((char *)to + row * to_pitch, source + row * from_pitch, width);
    });
    if (is_blocking) drain(stream);
    return cudaSuccess;
}

int cudaMemcpyAsync(void *to, const void *from, size_t size, cudaMemcpyKind kind, Stream *stream) {
    return cudaMemcpy2DAsync(to, size, from, size, size, 1, kind, stream);
}

int cudaMemcpyPeerAsync(void *to, int, const void *from, int, size_t size, Stream *stream) {
    return cudaMemcpyAsync(to, from, size, cudaMemcpyDeviceToDevice, stream);
}

int cudaMemsetAsync(void *to, int value, size_t size, Stream *stream) {
    LOCKED;
    if (size && !is_on_card(to, size)) return refuse(cudaErrorInvalidValue);
    return submit(resolve(stream), Kind::FILL, "a fill", ANY_CARD, [=] {
        if (!IS_DRY) memset(to, value, size);
    });
}
