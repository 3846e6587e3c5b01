"""The model families of the catalogue: each one's published template, and the tags that are tokens in its vocabulary."""

from dataclasses import dataclass

from tokenizers import AddedToken

from tests.conftest import build_tokenizer


@dataclass(frozen=True)
class Family:
    template: str
    special: str
    """The family's control tokens, with spaces between them."""
    added: str = ""
    """The family's tags that are tokens, but not special."""
    end: str = "<|im_end|>"
    """The text with which its template ends a turn of calls."""

    def tokenizer(self, sources):
        tokenizer = build_tokenizer()
        # The tiny vocabulary ends its turns with <|end|>, which in Harmony ends only a message.
        tokenizer.add_special_tokens({"eos_token": "<|eos|>"})
        for names, is_special in ((self.special, True), (self.added, False)):
            tokenizer.add_tokens([AddedToken(name, normalized=False, special=is_special) for name in names.split()])
        tokenizer.chat_template = sources[self.template]
        return tokenizer


CHATML, THINK, CALL = "<|im_start|> <|im_end|>", "<think> </think>", "<tool_call> </tool_call>"
LLAMA = "<|start_header_id|> <|end_header_id|> <|eot_id|> <|python_tag|>"
GLM_KEYS = "<arg_key> </arg_key> <arg_value> </arg_value>"
FAMILIES = {
    "smollm2": Family("smollm2", CHATML),
    "qwen3": Family("qwen3", CHATML, f"{THINK} {CALL}"),
    "qwen3-coder": Family("qwen3_coder", CHATML, f"{THINK} {CALL}"),
    "qwen3.5": Family("qwen3_5_think", CHATML, f"{THINK} {CALL}"),
    "qwen3.6": Family("qwen3_6", CHATML, f"{THINK} {CALL}"),
    "qwen3.8": Family("qwen3_8", CHATML, f"{THINK} {CALL}"),
    "nemotron3": Family("nemotron_3_super", CHATML, f"{THINK} {CALL}"),
    "gemma4": Family(
        "google-gemma-4-31B-it", '<|turn> <turn|> <|channel> <channel|> <|tool_call> <tool_call|> <|"|>', end="<|tool_response>"
    ),
    "gpt-oss": Family("gptoss", "<|start|> <|channel|> <|constrain|> <|message|> <|call|>", end="<|call|>"),
    "llama3.1": Family("llama3_1", LLAMA, end="<|eot_id|>"),
    "llama3.3": Family("meta-llama-Llama-3.3-70B-Instruct", LLAMA, end="<|eot_id|>"),
    "minimax-m2": Family("MiniMax-M2", "]~b] [e~[", f"{THINK} <minimax:tool_call> </minimax:tool_call>", "[e~["),
    "minimax-m3": Family("MiniMax-M3", "]~b] [e~[ ]<]minimax[>[", f"<mm:think> </mm:think> {CALL}", "[e~["),
    "deepseek-v4": Family(
        "deepseek-ai-DeepSeek-V4-Flash-0731", "<｜User｜> <｜Assistant｜>", f"{THINK} ｜DSML｜", "<｜end▁of▁sentence｜>"
    ),
    "glm5.3": Family("glm5_3_flash", "<|user|> <|assistant|>", f"{THINK} {CALL} {GLM_KEYS}", "<|observation|>"),
}
