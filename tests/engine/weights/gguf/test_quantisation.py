"""A GGUF model is labelled with its quantisation."""

import pytest

from dsd_engine.llama_cpp.source import find
from tests.engine.weights.gguf.small_model import write_model


@pytest.mark.parametrize(("file_type", "name"), [(7, "Q8_0"), (15, "Q4_K_M"), (None, "F32"), (999, "F32"), ("7", "F32")])
def test_the_label_comes_from_the_file_type_or_else_the_main_tensor_type(tmp_path, file_type, name):
    model = find(str(write_model(tmp_path / "model.gguf", {"general.file_type": file_type})))
    assert model.shape.quantisation == name
