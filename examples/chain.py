"""Run a LangChain chain (prompt | model | parser) through the gateway.

Needs `pip install langchain-openai`. Start `dsd-client serve` and pass its URL.
"""

import sys

from langchain_core.output_parsers import StrOutputParser
from langchain_core.prompts import ChatPromptTemplate
from langchain_openai import ChatOpenAI
from openai import OpenAI

base_url = f"{sys.argv[1]}/v1"
name = OpenAI(base_url=base_url, api_key="none").models.list().data[0].id

prompt = ChatPromptTemplate.from_template("Mia has {a} shells. She finds {b} more. How many shells does Mia have?")
model = ChatOpenAI(base_url=base_url, api_key="none", model=name, temperature=0, max_tokens=48)
chain = prompt | model | StrOutputParser()

print(chain.invoke({"a": 17, "b": 25}).strip())
