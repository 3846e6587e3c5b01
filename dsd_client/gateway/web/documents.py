"""The route by which the web page turns a file into text once, instead of sending it again with every turn."""

from typing import NotRequired

from fastapi import APIRouter, Request
from pydantic import Field
from typing_extensions import TypedDict

from dsd_client.chat.documents.files import InlineFile, InvalidDocument
from dsd_client.chat.messages import Body, InvalidRequest, Text
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.http.edge import while_connected
from dsd_client.gateway.http.endpoint import caller_of
from dsd_core.errors import ErrorText


class DocumentRequest(Body):
    filename: Text = ""
    file_data: Text = Field(description="A text file or a PDF, as a `data:` URL or in base64. Other URLs are never fetched.")


class ExtractedDocument(TypedDict):
    """`text` is what a prompt holds for the file. `pages` is null for a text file. `warnings` say what was not read."""

    name: str
    text: str
    pages: int | None
    warnings: NotRequired[list[str]]


def document_routes(gateway: Gateway) -> APIRouter:
    routes = APIRouter()

    @routes.post("/v1/dsd/documents")
    async def extract_document(body: DocumentRequest, request: Request) -> ExtractedDocument:
        """Return the text that the model gets for an attached file."""
        extraction = gateway.documents.extract_inline(InlineFile.of(body.filename, body.file_data), caller_of(request))
        try:
            document = await while_connected(request.receive, extraction)
        except InvalidDocument as error:
            raise InvalidRequest(ErrorText.of(error), "file_data") from None
        extracted: ExtractedDocument = {"name": document.name, "text": document.shown, "pages": document.pages}
        if document.warnings:
            extracted["warnings"] = list(document.warnings)
        return extracted

    return routes
