// CUDA's intrinsics that concern only one thread.
#pragma once
#include "threads.h"

inline half2 make_half2(half x, half y) { return {x, y}; }
inline half2 __halves2half2(half x, half y) { return {x, y}; }
inline half2 __half2half2(half x) { return {x, x}; }
inline half2 __float22half2_rn(float2 a) { return {a.x, a.y}; }
inline half2 __lows2half2(half2 a, half2 b) { return {a.x, b.x}; }
inline half2 __highs2half2(half2 a, half2 b) { return {a.y, b.y}; }
inline half2 __hadd2(half2 a, half2 b) { return a + b; }
inline half2 __hmul2(half2 a, half2 b) { return a * b; }
inline half __hmax(half a, half b) { return fmaxf(a, b); }
inline half2 __hmax2(half2 a, half2 b) { return {__hmax(a.x, b.x), __hmax(a.y, b.y)}; }
inline unsigned __hgt2_mask(half2 a, half2 b) { return (a.x > b.x ? 0xffff : 0) | (a.y > b.y ? 0xffff0000 : 0); }
inline half __float2half(float x) { return x; }
inline half __low2half(half2 a) { return a.x; }
inline half __high2half(half2 a) { return a.y; }
inline float __half2float(half x) { return x; }
inline float __low2float(half2 a) { return a.x; }
inline float __high2float(half2 a) { return a.y; }
inline float2 __half22float2(half2 a) { return {a.x, a.y}; }
inline nv_bfloat16 __float2bfloat16(float x) { return x; }
inline nv_bfloat16 __low2bfloat16(nv_bfloat162 a) { return a.x; }
inline nv_bfloat16 __high2bfloat16(nv_bfloat162 a) { return a.y; }
inline nv_bfloat162 __float22bfloat162_rn(float2 a) { return {a.x, a.y}; }
inline float __bfloat162float(nv_bfloat16 x) { return x; }
inline float2 __bfloat1622float2(nv_bfloat162 a) { return {a.x, a.y}; }

// Like fminf and fmaxf, they ignore a NaN.
template <class A, class B, class C = std::common_type_t<A, B>> constexpr C min(A a, B b) {
    return b != b || C(a) < C(b) ? a : b;
}
template <class A, class B, class C = std::common_type_t<A, B>> constexpr C max(A a, B b) {
    return b != b || C(a) > C(b) ? a : b;
}

// One thread runs at a time.
template <class T, class U> inline T atomicAdd(T *p, U x) { const T old = *p; *p += x; return old; }
template <class T, class U> inline T atomicOr(T *p, U x) { const T old = *p; *p |= x; return old; }

template <class T> inline T __ldg(const T *p) { return *p; }
#define __expf expf
#define __isnanf isnan
#define __popc __builtin_popcount
#define __popcll __builtin_popcountll
#define __trap() emu::fail("a kernel has trapped")
inline float rsqrtf(float x) { return 1 / sqrtf(x); }
inline float __frcp_rn(float x) { return 1 / x; }
inline int __float2int_rn(float x) { return lrintf(x); }
inline unsigned __float_as_uint(float x) { return emu::bits<unsigned>(x); }
inline unsigned __umulhi(unsigned a, unsigned b) { return uint64_t(a) * b >> 32; }
inline unsigned __cvta_generic_to_shared(const void *p) { return (const char *)p - emu::shared_memory; }

namespace emu { using Bytes = int8_t __attribute__((vector_size(4))); }
inline unsigned __vsub4(unsigned a, unsigned b) { return unsigned(emu::Bytes(a) - emu::Bytes(b)); }
inline unsigned __vcmpne4(unsigned a, unsigned b) { return unsigned(emu::Bytes(a) != emu::Bytes(b)); }
inline int __dp4a(int a, int b, int sum) {
    const int low = int8_t(a) * int8_t(b) + int8_t(a >> 8) * int8_t(b >> 8);
    return sum + low + int8_t(a >> 16) * int8_t(b >> 16) + (a >> 24) * (b >> 24);
}
inline unsigned __byte_perm(unsigned low, unsigned high, unsigned choice) {
    const uint64_t bytes = uint64_t(high) << 32 | low;
    const auto chosen = [=](int i) { return unsigned(uint8_t(bytes >> 8 * (choice >> 4 * i & 7))) << 8 * i; };
    return chosen(0) | chosen(1) | chosen(2) | chosen(3);
}
