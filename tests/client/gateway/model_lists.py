"""Reads the gateway's list of models, whose embedding models depend on this machine's disks."""


async def chat_models(http):
    listed = (await http.get("/v1/models")).json()["data"]
    return [model for model in listed if model.get("architecture", {}).get("output_modalities") != ["embeddings"]]
