"""Usage: sdk.py URL MODEL API QUESTION. Streams an answer with an official SDK and its defaults, and prints it."""

import sys

url, model, api, question = sys.argv[1:]
messages = [{"role": "user", "content": question}]
try:
    if api == "messages":
        import anthropic

        client = anthropic.Anthropic(base_url=url, api_key="dummy")
        with client.messages.stream(model=model, messages=messages, max_tokens=100) as stream:
            print(stream.get_final_text())
    else:
        import openai

        client = openai.OpenAI(base_url=url + "/v1", api_key="dummy")
        if api == "chat":
            with client.chat.completions.stream(model=model, messages=messages) as stream:
                print(stream.get_final_completion().choices[0].message.content)
        else:
            with client.responses.stream(model=model, input=question) as stream:
                print(stream.get_final_response().output_text)
except Exception as error:  # noqa: BLE001 - Any SDK error is a result to report.
    sys.exit(f"{type(error).__name__}: {error}")
