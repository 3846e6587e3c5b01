// CUDA's keywords, and its vector and 16-bit types.
#pragma once
#include <assert.h>
#include <limits.h>
#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <limits>
#include <new>
#include <type_traits>

#define __host__
#define __device__
#define __global__ __attribute__((noinline))
#define __shared__ static  // One block runs at a time.
#define __forceinline__ inline
#define __launch_bounds__(...)
#define __align__(n) __attribute__((aligned(n)))
#define __builtin_align__(n) __align__(n)
#define __restrict__  // It would let the compiler keep shared values across a barrier.

namespace emu {
// Reinterprets a value, which is truncated or padded with zeros.
template <class To, class From> inline To bits(const From &from) {
    To to{};
    memcpy((void *)&to, &from, sizeof from < sizeof to ? sizeof from : sizeof to);
    return to;
}
}  // namespace emu

// Their alignment makes the CPU fault on many of the misaligned accesses that a GPU refuses.
#define VECTORS(T, name)                                               \
    struct __align__(2 * sizeof(T)) name##2 { T x, y; };               \
    struct name##3 { T x, y, z; };                                     \
    struct __align__(4 * sizeof(T)) name##4 { T x, y, z, w; };         \
    inline name##2 make_##name##2(T x, T y) { return {x, y}; }         \
    inline name##3 make_##name##3(T x, T y, T z) { return {x, y, z}; } \
    inline name##4 make_##name##4(T x, T y, T z, T w) { return {x, y, z, w}; }
VECTORS(float, float)
VECTORS(int, int)
VECTORS(unsigned, uint)
VECTORS(signed char, char)
VECTORS(unsigned char, uchar)
VECTORS(short, short)
VECTORS(unsigned short, ushort)

struct dim3 {
    unsigned x, y, z;
    constexpr dim3(unsigned x = 1, unsigned y = 1, unsigned z = 1) : x(x), y(y), z(z) {}
};

using half = _Float16;
struct __align__(4) half2 {
    half x, y;
    half2() = default;
    template <class X, class Y> constexpr half2(X x, Y y) : x(x), y(y) {}
};
using __half = half;
using __half2 = half2;

struct nv_bfloat16 {
    uint16_t raw;
    nv_bfloat16() = default;
    nv_bfloat16(float value) {
        const auto word = emu::bits<uint32_t>(value);
        raw = value != value ? 0x7fff : (word + 0x7fff + (word >> 16 & 1)) >> 16;  // It rounds to the nearest even.
    }
    operator float() const { return emu::bits<float>(uint32_t(raw) << 16); }
};
struct __align__(4) nv_bfloat162 { nv_bfloat16 x, y; };

#define PAIRWISE(op)                                                                \
    inline half2 operator op(half2 a, half2 b) { return {a.x op b.x, a.y op b.y}; } \
    inline half2 &operator op##=(half2 &a, half2 b) { return a = a op b; }          \
    inline nv_bfloat162 operator op(nv_bfloat162 a, nv_bfloat162 b) { return {a.x op b.x, a.y op b.y}; }
PAIRWISE(+)
PAIRWISE(-)
PAIRWISE(*)
PAIRWISE(/)
