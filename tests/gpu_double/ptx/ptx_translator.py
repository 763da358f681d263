"""Translates nvcc's PTX assembly into C++, so that tests can run compiled kernels without a GPU.

with_ptx.py calls `translate`, and links the result into the mock CUDA driver in place of
kernels.cc. Each register becomes a 64-bit `Word` (see ptx_machine.h), and each instruction a C++
statement. Below, a `kind` is a PTX type such as "f32", and a `value` the matching C++ type. Only
the instructions that the kernels use are known; any other raises an error. Two translations:

    add.s32 %r1, %r2, 4;    becomes    _r1 = int32_t(int32_t(_r2) + int32_t(4));
    @%p1 bra DONE;          becomes    if (_p1) { goto DONE; }
"""

from __future__ import annotations

import re

FLOATS = "float", "double"
TYPES = {"f32": "float", "f64": "double", "pred": "bool"}
for bits in 8, 16, 32, 64:
    TYPES[f"s{bits}"] = f"int{bits}_t"
    TYPES[f"u{bits}"] = TYPES[f"b{bits}"] = f"uint{bits}_t"

# The C++ expression for each instruction, by its name without types. {0}, {1} and so on are the
# typed source operands, and {words[k]} is operand k as a raw register.
FORMULAS = {
    "mov": "{0}",
    "cvta.to.global": "{0}",
    "cvta.global": "{0}",
    "add": "{0} + {1}",
    "sub": "{0} - {1}",
    "mul": "{0} * {1}",
    "mul.lo": "{0} * {1}",
    "mul.hi": "__int128({0}) * {1} >> {bits}",
    "mul.wide": "Word({0}) * {1}",
    "mad.lo": "{0} * {1} + {2}",
    "mad.wide": "Word({0}) * {1} + {words[2]}",
    "fma": "std::fma({0}, {1}, {2})",
    "div": "{0} / {1}",
    "rcp": "1 / {0}",
    "rem": "{0} % {1}",
    "neg": "-{0}",
    "abs": "std::abs({0})",
    "min": "{0} < {1} || {1} != {1} ? {0} : {1}",
    "max": "{0} > {1} || {1} != {1} ? {0} : {1}",
    "and": "{0} & {1}",
    "or": "{0} | {1}",
    "xor": "{0} ^ {1}",
    "not": "{0} ^ LowBits({bits})",
    "shl": "uint32_t({words[1]}) < {bits} ? {0} << uint32_t({words[1]}) : 0",
    "shr": "__int128({0}) >> (uint32_t({words[1]}) < {bits} ? uint32_t({words[1]}) : {bits})",
    "shf.l.wrap": "(Word({1}) << 32 | {0}) << {2} % 32 >> 32",
    "shf.r.wrap": "(Word({1}) << 32 | {0}) >> {2} % 32",
    "bfe": "{type}(Word({0}) << ({bits} - {1} - {2})) >> ({bits} - {2})",
    "bfi": "{1} ^ (({1} ^ {0} << {2}) & LowBits({3}) << {2})",
    "prmt": "Permuted({0}, {1}, {2})",
    "selp": "{words[2]} ? {0} : {1}",
    "cvt": "{0}",
    "cvt.rzi": "std::trunc({0})",
    "cvt.rmi": "std::floor({0})",
    "cvt.rni": "std::nearbyint({0})",
    "setp.eq": "{0} == {1}",
    "setp.ne": "{0} < {1} || {0} > {1}",
    "setp.lt": "{0} < {1}",
    "setp.le": "{0} <= {1}",
    "setp.gt": "{0} > {1}",
    "setp.ge": "{0} >= {1}",
    "setp.equ": "!({0} < {1} || {0} > {1})",
    "setp.neu": "{0} != {1}",
    "setp.ltu": "!({0} >= {1})",
    "setp.leu": "!({0} > {1})",
    "setp.gtu": "!({0} <= {1})",
    "setp.geu": "!({0} < {1})",
    "setp.nan": "std::isunordered({0}, {1})",
    "setp.num": "!std::isunordered({0}, {1})",
    "redux.sync.add": "MeetInWarp({1}, {0}).sum",
    "redux.sync.max": "MeetInWarp({1}, {0}).most",
    "shfl.sync.bfly": "MeetInWarp({3}, {0}).of_lanes[(threadIdx.x ^ {1}) & {2}]",
}
CONTROLS = {"bra": "goto {0};", "ret": "return;", "bar.sync": "AwaitFibers();", "membar.gl": ""}
# Modifiers that need no code: hints, vector widths, and the rounding that the host uses anyway.
IGNORED = {"uni", "cs", "nc", "volatile", "v2", "v4", "rn"}
SPECIAL = {"%tid.x": "threadIdx.x", "%ctaid.x": "blockIdx.x"}
# A declaration such as ".align 4 .b8 table[64]". The groups are its kind, name and optional count.
VARIABLE = r"(?:\.align \d+ )?\.(\w+) (?:\.ptr (?:\.\w+ )?\.align \d+ )?([\w$]+)(?:\[(\d+)\])?"


def bits_of(kind: str) -> int:
    return 1 if kind == "pred" else int(kind[1:])


def word(operand: str) -> str:
    """The C++ for a register, a number, the address of a variable, or a sum of those."""
    operand = re.sub(r"^0[fd]", "0x", SPECIAL.get(operand, operand))
    return operand.strip("[]").replace("%", "_")


def read(value: str, operand: str) -> str:
    """Returns C++ that reads an operand as the type `value`.

    Casts compile much faster than calls, so only floating point gets a call.
    """
    return f"As<{value}>({operand})" if value in FLOATS else f"{value}({operand})"


def write(value: str, register: str, formula: str) -> str:
    convert = f"ToWord<{value}>" if value in FLOATS else value
    return f"{register} = {convert}({formula});"


def elements(operand: str) -> list[str]:
    return [word(each.strip()) for each in operand.strip("{}").split(",")]


def access(names: list[str], kind: str, operands: list[str]) -> str:
    """Translates a load, a store or an atomic operation."""
    action = names[0]
    value = TYPES[kind]
    if action == "st":  # the destination always comes first
        address, registers = operands
    else:
        registers, address = operands[:2]
    address = word(address)
    values = elements(registers)
    if "shared" in names:
        address = f"shared_memory + uint32_t({address})"
    elif "param" not in names and "const" not in names:
        address = f"Global<{len(values) * bits_of(kind) // 8}>({address}, {int(action != 'ld')})"
    code = f"auto* at = ({value}*)({address});"
    if action == "atom":
        new = FORMULAS[names[-1]].format("old", read(value, word(operands[2])))
        return f"{code} auto old = *at; *at = {new};" + write(value, values[0], "old")
    for k, each in enumerate(values):
        at = f"at[{k}]"
        code += f"{at} = {read(value, each)};" if action == "st" else write(value, each, at)
    return code


def move_parts(kind: str, target: str, source: str) -> str:
    """Translates a `mov` that splits a register into parts, or joins several into one."""
    parts = elements(target if "{" in target else source)
    size = bits_of(kind) // len(parts)
    if "{" in target:
        return "".join(f"{each} = {word(source)} >> {k * size};" for k, each in enumerate(parts))
    shifted = (f"Word(uint{size}_t({each})) << {k * size}" for k, each in enumerate(parts))
    return f"{word(target)} = {' | '.join(shifted)};"


def compute(name: str, kinds: list[str], target: str, sources: list[str]) -> str:
    """Translates an instruction that FORMULAS describes."""
    result, value = TYPES[kinds[0]], TYPES[kinds[-1]]
    words = [word(each) for each in sources]
    values = [read(value, each) for each in words]
    formula = FORMULAS[name].format(*values, words=words, bits=bits_of(kinds[-1]), type=value)
    if name.startswith("setp") or name.endswith("wide"):
        result = "Word"
    elif name.startswith("cvt.") and "int" in result:
        formula = f"Saturated<{result}>({formula})"
    target, _, is_in_warp = target.partition("|")
    code = write(result, word(target), formula)
    return code + (f"{word(is_in_warp)} = 1;" if is_in_warp else "")


def instruction(text: str) -> str:
    if text.startswith("@"):
        guard, text = text[1:].split(None, 1)
        return f"if ({word(guard)}) {{ {instruction(text)} }}"
    opcode, *operands = re.findall(r"\{.*?\}|[^\s,]+", text)
    kinds = [part for part in opcode.split(".") if part in TYPES]
    names = [part for part in opcode.split(".") if part not in TYPES and part not in IGNORED]
    name = ".".join(names)
    if name in CONTROLS:
        return CONTROLS[name].format(*operands)
    if names[0] in ("ld", "st", "atom"):
        return f"{{ {access(names, kinds[0], operands)} }}"
    if name == "mov" and "{" in text:
        return move_parts(kinds[0], *operands)
    if name not in FORMULAS:
        raise NotImplementedError(f"ptx_translator.py lacks a formula for: {text}")
    return compute(name, kinds, operands[0], operands[1:])


def statement(text: str) -> str:
    """Translates one brace, label, declaration or instruction of a kernel's body."""
    if text in ("{", "}"):
        return text
    if text.endswith(":"):
        return text + ";"
    if text.startswith((".pragma", ".shared")):
        return ""
    if declared := re.fullmatch(r"\.reg\s*\.\w+\s+(.*?)(?:<(\d+)>)?;", text):
        name, count = word(declared[1]), declared[2]
        return f"Word {', '.join(f'{name}{k}' for k in range(int(count))) if count else name};"
    return instruction(text[:-1])


def variables(space: str, text: str) -> dict[str, int]:
    """Returns the size in bytes of each variable that `text` declares in a memory space."""
    found = re.findall(rf"\.{space} {VARIABLE}", text)
    return {name: bits_of(kind) // 8 * int(count or 1) for kind, name, count in found}


def translate(ptx: str) -> str:
    """Returns a C++ file with one function per kernel, and FindKernel to look them up by name."""
    ptx = re.sub(r"//.*", "", ptx)
    lines = ['#include "tests/gpu_double/ptx/ptx_machine.h"']
    lines += ["namespace weightmesh::gpu_double {", "using namespace ptx;"]
    for kind, name, count, values in re.findall(rf"\.const {VARIABLE} = (\{{.*?\}})", ptx):
        lines += [f"alignas(16) const {TYPES[kind]} {name}_values[{count}] = {values};"]
        lines += [f"const Word {name} = Word({name}_values);"]
    shared = variables("shared", ptx)
    table = []  # the body of FindKernel
    for entry in ptx.split(".entry ")[1:]:
        kernel = entry[: entry.index("(")]
        body = entry[entry.index("{") : entry.rindex("}") + 1]
        parameters = variables("param", entry)
        offset = 0  # of the next variable in shared memory
        lines += [f"static void {kernel}(void** arguments) {{ Word _;"]
        lines += [f"Word {name} = Word(arguments[{k}]);" for k, name in enumerate(parameters)]
        for name in (name for name in shared if name in body):
            lines += [f"constexpr Word {name} = {offset};"]
            offset += (shared[name] + 15) // 16 * 16
        lines += [*map(statement, re.findall(r"[{}]|[\w$]+:|[^\s;][^;]*;", body)), "}"]
        sizes = ", ".join(f"{{{size}, false}}" for size in parameters.values())
        made = f'static auto* kernel = new Kernel{{"{kernel}", {{{sizes}}}, {kernel}}};'
        table += [f'if (name == "{kernel}") {{ {made} return kernel; }}']
    lines += ["const Kernel* FindKernel(const std::string& name) {", *table, "return nullptr; }}"]
    return "\n".join(lines)
