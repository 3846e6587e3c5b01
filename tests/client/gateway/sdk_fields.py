"""The gateway's handling of each request field of the `openai`, `anthropic` and `ollama` packages.

A path names nested fields with dots, and a union's member by its `type` after a colon, without a version's date. A `*` stands
for any text, and braces for alternatives. The fields within an obeyed one need entries of their own; other entries cover them.
"""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Fields:
    obeyed: str
    refused: dict[str, dict] = field(default_factory=dict)
    """The request fields by which each is used. That gets a 400."""
    containers: str = ""
    """Objects that are ignored, but whose new fields might matter."""
    no_effect: str = ""
    """Fields without effect: billing, caching, identifiers, annotations, and settings of what is never run."""
    foreign: str = ""
    """Only the vendor's servers can use them, and apps send them unasked. docs/HTTP.md lists them as left out."""


SAMPLING = "model stream temperature top_p seed stop n logit_bias frequency_penalty presence_penalty logprobs max_tokens"
ACCOUNT = "user metadata safety_identifier service_tier prompt_cache_key prompt_cache_retention *.prompt_cache_breakpoint"
STREAM_OPTIONS = "stream_options stream_options.include_usage"

CHAT = Fields(
    obeyed=f"""{SAMPLING} {STREAM_OPTIONS}
    max_completion_tokens top_logprobs reasoning_effort verbosity parallel_tool_calls
    messages messages.{{role,name,content,refusal,tool_call_id,tool_calls,function_call}}
    messages.content:text{{,.text}} messages.content:refusal{{,.refusal}}
    messages.content:image_url{{,.image_url,.image_url.url}}
    messages.content:file{{,.file,.file.file_data,.file.filename}}
    messages.function_call.{{name,arguments}}
    messages.tool_calls:function{{,.id,.function,.function.name,.function.arguments}}
    messages.tool_calls:custom{{,.id,.custom,.custom.name,.custom.input}}
    response_format{{,:text,:json_object,:json_schema}} response_format:json_schema.json_schema{{,.schema,.description}}
    tools tools:function{{,.function}} tools:function.function.{{name,description,parameters,strict}}
    tool_choice tool_choice:function{{,.function,.function.name}}
    tool_choice:allowed_tools{{,.allowed_tools,.allowed_tools.mode,.allowed_tools.tools}}""",
    refused={
        "modalities": {"modalities": ["text", "audio"]},
        "moderation": {"moderation": {"model": "m"}},
        "web_search_options": {"web_search_options": {}},
        "functions": {"functions": [{"name": "f"}]},
        "function_call": {"function_call": {"name": "f"}},
        "tools:custom": {"tools": [{"type": "custom", "custom": {"name": "f"}}]},
        "tool_choice:custom": {"tool_choice": {"type": "custom", "custom": {"name": "f"}}},
    },
    containers="prompt_cache_options",
    no_effect=f"""{ACCOUNT} store audio prediction prompt_cache_options.{{mode,ttl}}
    stream_options.include_obfuscation response_format:json_schema.json_schema.{{name,strict}}""",
    foreign="messages.audio messages.content:input_audio *.file.file_id *.image_url.detail",
)

COMPLETIONS = Fields(
    obeyed=f"{SAMPLING} {STREAM_OPTIONS} prompt suffix echo",
    refused={"best_of": {"best_of": 3}},
    no_effect="user stream_options.include_obfuscation",
)

EMBEDDINGS = Fields(obeyed="model input dimensions encoding_format", no_effect="user")

FUNCTION = {"type": "function", "name": "f"}
RESPONSES = Fields(
    obeyed="""model stream temperature top_p top_logprobs include instructions max_output_tokens parallel_tool_calls store
    previous_response_id truncation prompt_cache_options{,.prewarm} image reasoning{,.effort,.context} text.verbosity
    {,input:configuration_update.}text{,.format,.format:text,.format:json_object}
    {,input:configuration_update.}text.format:json_schema{,.schema,.description}
    input input:configuration_update{,.reasoning,.reasoning.effort} input:item_reference{,.id}
    input:message{,.role,.content} input:message.content:refusal{,.refusal} input:message.content:output_text{,.text}
    input:*.{content,output}:input_text{,.text} input:*.{content,output}:input_image{,.image_url}
    input:*.{content,output}:input_file{,.file_data,.filename}
    input:function_call{,.call_id,.name,.namespace,.arguments} input:custom_tool_call{,.call_id,.name,.namespace,.input}
    input:{function_call_output,custom_tool_call_output}{,.call_id,.output}
    input:reasoning{,.summary,.content} input:reasoning.{summary:summary_text,content:reasoning_text}{,.text}
    input:{additional_tools,tool_search_output}{,.tools} tools
    *tools:function{,.name,.description,.parameters,.strict} *tools:namespace{,.name,.description,.tools}
    *tools:custom{,.name,.description,.format,.format:text} *tools:custom.format:grammar{,.definition,.syntax}
    tool_choice tool_choice:{function,custom}{,.name} tool_choice:allowed_tools{,.mode,.tools}""",
    refused={
        "background": {"background": True},
        "conversation": {"conversation": "c"},
        "prompt": {"prompt": {"id": "p"}},
        "moderation": {"moderation": {"model": "m"}},
        "personality": {"personality": "friendly"},
        "context_management": {"context_management": [{"type": "compaction"}]},
        "image.context_compression": {"image": {"context_compression": "enabled"}},
        "reasoning.mode": {"reasoning": {"mode": "pro"}},
        "input:compaction_trigger": {"input": [{"role": "user", "content": "Hi"}, {"type": "compaction_trigger"}]},
        "*tools:{function,custom}.allowed_callers": {"tools": [FUNCTION | {"allowed_callers": ["programmatic"]}]},
        "tool_choice:{file_search,web_search_preview*,computer*,image_generation,code_interpreter,mcp,apply_patch,shell}": {
            "tools": [FUNCTION],
            "tool_choice": {"type": "shell"},
        },
        "tool_choice:programmatic_tool_calling": {"tools": [FUNCTION], "tool_choice": {"type": "programmatic_tool_calling"}},
    },
    containers="stream_options",
    no_effect=f"""{ACCOUNT} access_programs max_tool_calls stream_options.include_obfuscation
    prompt_cache_options.{{mode,ttl,comparison_response_id}} reasoning.{{summary,generate_summary}}
    *text.format:json_schema.{{name,strict}} input:*.{{id,status,caller,async}} input:message.phase
    input:message.content:output_text.{{annotations,logprobs}} input:function_call_output.{{name,namespace}}
    input:additional_tools.role input:tool_search_output.{{call_id,execution}} *tools:{{function,custom}}.async""",
    foreign="""*:input_{image,file}.{detail,file_id,file_url} input:reasoning.encrypted_content
    *tools:{function,custom}.{defer_loading,output_schema}
    *tools:{file_search,computer*,web_search*,mcp,code_interpreter,programmatic_tool_calling,image_generation}
    *tools:{local_shell,shell,tool_search,apply_patch}
    input:{compaction,program,program_output,mcp_list_tools,mcp_approval_request,mcp_approval_response}
    input:{file_search,computer,web_search,tool_search,image_generation,code_interpreter,mcp}_call input:computer_call_output
    input:{local_shell,shell,apply_patch}_call{,_output}""",
)

TOOL = {"name": "f", "input_schema": {"type": "object"}}
MESSAGES = Fields(
    obeyed="""model stream max_tokens stop_sequences temperature top_p top_k system system:text{,.text}
    messages{,.role,.content,.clear_at,.output_config,.output_config.effort}
    output_config{,.effort,.format} output_config.format:json_schema{,.schema}
    thinking{,:enabled,:enabled.budget_tokens,:adaptive,:disabled,:between_tools}
    thread{,:create} resumption{,:enabled,:disabled}
    context_management{,.edits} context_management.edits:clear_thinking{,.keep,.keep:all,.keep:thinking_turns{,.value}}
    *content:text{,.text} *content:image{,.source} *.source:{base64,text}{,.data,.media_type}
    *content:document{,.source,.title,.context} *.source:content{,.content} *content:search_result{,.title,.source,.content}
    *content:thinking{,.thinking} *content:tool_use{,.id,.name,.input} *content:tool_reference{,.tool_name}
    *content:tool_result{,.tool_use_id,.content,.is_error,.status} *content:compaction{,.content,.tool_changes}
    *:tool_{addition,removal}{,.tool} *.tool:tool_reference{,.name} *.tool:tool_definition{,.definition}
    tools {tools,*.definition}:{custom,bash,text_editor}{,.name,.input_examples}
    {tools,*.definition}:custom.{description,strict,input_schema} *.input_schema:object{,.properties,.required}
    tool_choice{,:auto,:any,:tool,:none,:tool.name} tool_choice:*.disable_parallel_tool_use""",
    refused={
        "container": {"container": "c"},
        "mcp_servers": {"mcp_servers": [{"type": "url"}]},
        "compaction": {"compaction": {"type": "summarize"}},
        "thread:continue": {"thread": {"type": "continue", "previous_message_id": "m"}},
        "resumption:enabled.token": {"resumption": {"type": "enabled", "token": "t"}},
        "output_config.task_budget": {"output_config": {"task_budget": {"type": "tokens", "total": 9}}},
        "context_management.edits:clear_tool_uses": {"context_management": {"edits": [{"type": "clear_tool_uses_20250919"}]}},
        "context_management.edits:compact": {"context_management": {"edits": [{"type": "compact_20260112"}]}},
        "*:custom.allowed_callers": {"tools": [TOOL | {"allowed_callers": ["code_execution_20250825"]}]},
    },
    no_effect="""{,*.}cache_control metadata diagnostics inference_geo service_tier speed user_profile_id workspace_id betas
    billing_policy fallbacks fallback_credit_token server_timeout_minutes thinking:*.block_binding *:text.citations
    *:{thinking,compaction}.signature *:tool_use.caller *.toolset_name *:custom.eager_input_streaming
    *:{bash,text_editor}.{strict,max_characters}""",
    foreign="""thinking:*.display *:{document,search_result}.citations *:image.transformations *.source:{url,file}
    *:compaction.encrypted_content *:{custom,bash,text_editor}.defer_loading *:{bash,text_editor}.allowed_callers
    *content:{redacted_thinking,server_tool_use,*_tool_result,container_upload,mcp_tool_use,mcp_tool_listing,fallback}
    *content:browser_state *.tool:{mcp_tool_reference,mcp_toolset_reference}
    {tools,*.definition}:{code_execution,memory,web_search,web_fetch,tool_search_tool_*,wait,computer,advisor,*_toolset}""",
)

OLLAMA = Fields(
    obeyed="""model stream format think logprobs top_logprobs prompt suffix system template context raw images{,.value}
    messages{,.role,.content,.thinking,.images,.images.value,.tool_name} messages.tool_calls{,.function}
    messages.tool_calls.function.{name,arguments} tools{,.function} tools.function.{name,description,parameters*}
    options{,.seed,.num_predict,.top_k,.top_p,.temperature,.stop}
    options.{repeat_last_n,repeat_penalty,presence_penalty,frequency_penalty}""",
    refused={"options.typical_p": {"options": {"typical_p": 0.7}}},
    # Ollama itself has retired the last five options. The three fields before the options are for models that draw.
    no_effect="""keep_alive width height steps
    options.{numa,num_ctx,num_batch,num_gpu,main_gpu,low_vram,f16_kv,logits_all,vocab_only,use_mmap,use_mlock}
    options.{embedding_only,num_thread,num_keep,tfs_z,mirostat,mirostat_tau,mirostat_eta,penalize_newline}""",
)

OLLAMA_EMBEDDINGS = Fields(obeyed="model input prompt truncate dimensions", no_effect="options keep_alive")
