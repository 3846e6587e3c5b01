"""Turns ggml's CUDA source into C++ for the headers in `include/`. Every line keeps its number."""

import re

WEIGHT_TYPES = "Q4_0", "Q5_0", "Q5_1", "Q8_0", "Q4_K", "Q5_K", "Q6_K", "IQ3_S", "IQ4_XS", "MXFP4"
"""The quantisations whose matrix products are built. Each costs compile time, and what is left out aborts with its name."""
HEAD_SIZES = 64, 72, 128, 256, 512
"""The head sizes whose flash attention is built."""
PTX_TYPES = {"s32": "int", "s8": "int8_t", "f32": "float", "tf32": "float", "f16": "half", "bf16": "nv_bfloat16"}
LAUNCH_END = re.compile(r">>>[\s\\]*\(")
INLINE_PTX = re.compile(r'\basm(?: volatile)?\((\s*".*?["\)])\s*\);', re.DOTALL)
OTHER_WEIGHT_TYPE = rf"mul_mat_vec_q_switch_ncols_dst<GGML_TYPE_(?!(?:{'|'.join(WEIGHT_TYPES)})>)\w+>"
SUBSTITUTIONS = {
    r"extern __shared__ (?:__align__\(\d+\) )?([\w ]+) (\w+)\[\];": r"\1 * \2 = (\1 *) emu::shared_memory;",
    r"#\s*pragma unroll.*": "",  # Unrolling would take most of the compile time.
    r"#\s*define (GGML_CUDA_USE_CUB|USE_CUB|FP8_AVAILABLE)\b": "",
    rf"(?m)^DECL_FATTN_\w+_CASE\((?! *(?:{'|'.join(map(str, HEAD_SIZES))}),).*": "",
    rf"(?m)^DECL_MMQ_CASE\w*\(GGML_TYPE_(?!(?:{'|'.join(WEIGHT_TYPES)})\b).*": "",
    OTHER_WEIGHT_TYPE: r'[](auto...) { emu::fail("\g<0> is left out of this build"); }',
    # The lanes meet once instead of five times, for the same bits. That more than doubles the speed of decoding.
    r"float warp_reduce_(sum|max)\(float x\) \{": r"\g<0> return emu::exchange(~0u, emu::butterfly_\1, x, width);",
}


def translate(file_name: str, text: str) -> str:
    text = INLINE_PTX.sub(_translate_ptx, _translate_launches(text))
    for pattern, replacement in SUBSTITUTIONS.items():
        text = re.sub(pattern, replacement, text)
    if file_name == "fp8.cu":
        text = text.replace("CUDART_VERSION >= 11080", "0")  # Only later cards use cuBLASLt.
    return text


def _translate_launches(text: str) -> str:
    """Turn each `kernel<<<configuration>>>(arguments)` into a call of `emu::launch`."""
    while end := LAUNCH_END.search(text):
        brackets = text.rindex("<<<", 0, end.start())
        start = _start_of_kernel(text, brackets)
        kernel, configuration = text[start:brackets], text[brackets + len("<<<") : end.start()]
        name = re.split(r"\W", kernel)[0]
        address = "(const void *) kernel" if name == "kernel" else "nullptr"  # A variable of that name holds most kernels.
        thread = f"[=](auto... arguments_) {{ {kernel}(arguments_...); }}"
        text = f'{text[:start]}emu::launch("{name}", {address}, emu::config({configuration}), {thread}, {text[end.end() :]}'
    return text


def _start_of_kernel(text: str, end: int) -> int:
    """Return where the name begins that ends at `end`, with its template arguments."""
    start, depth = len(text[:end].rstrip(" \\\n")), 0
    while depth or re.match(r"[\w:>]", text[start - 1]):
        start -= 1
        depth += {">": 1, "<": -1}.get(text[start], 0)
    return start


def _translate_ptx(statement: re.Match[str]) -> str:
    opcode = re.split(r'[\s;"]', statement[1].lstrip().removeprefix('"'))[0]
    operand_lists = re.sub(r'^(\s*"[^"]*")+', "", statement[1]).split(":")[1:]
    outputs, inputs, *_ = (re.findall(r'"[=+&]*\w"\s*\(([^()]*)\)', part) for part in [*operand_lists, "", ""])
    if operation := _collective_of(opcode):
        addresses = ", ".join(f"&{name}" for name in outputs)
        values = ", ".join(f"uint64_t({name})" for name in inputs)
        code = f"emu::collective(emu::{operation}, {{{{{addresses}}}, {{{values}}}}});"
    elif opcode.startswith("cp.async.cg"):
        code = f"memcpy(emu::shared_memory + int({inputs[0]}), {inputs[1]}, 16);"
    elif opcode.startswith(("cp.async", "prefetch")):
        code = ";"
    else:
        code = 'emu::fail("this PTX is not emulated");'
    return code + "\n" * statement[0].count("\n")


def _collective_of(opcode: str) -> str | None:
    """Return the function in runtime/warps.cpp that runs an instruction of the tensor cores."""
    if product := re.fullmatch(r"mma\.sync\.aligned\.m16n8k(\d+)\.row\.col\.(\w+)\.(\w+)\.\w+\.\w+", opcode):
        return f"mma<{PTX_TYPES[product[2]]}, {PTX_TYPES[product[3]]}, {product[1]}>"
    if opcode.startswith("ldmatrix"):
        return "ldmatrix<true>" if ".trans" in opcode else "ldmatrix<false>"
    return "movmatrix" if opcode.startswith("movmatrix") else None
