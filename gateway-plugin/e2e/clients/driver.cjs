// Runs requests with one JavaScript library, using its default settings. `libraries.py` describes the protocol.
// This is a CommonJS module, because only `require` finds packages through NODE_PATH.

const readline = require('node:readline');

// Standard output carries the replies, so libraries must log to standard error.
globalThis.console = new console.Console(process.stderr);

const apiKey = 'unused';

function ofType(items, type) {
  return items.filter((item) => item.type === type);
}

function joinField(items, field) {
  return items.map((item) => item[field] ?? '').join('');
}

function chatArguments({ model, messages, tool }) {
  return { model, messages, tools: [{ type: 'function', function: tool }] };
}

async function openaiChat(client, request) {
  const stream = client.chat.completions.stream({ ...chatArguments(request), stream_options: { include_usage: true } });
  const completion = await stream.finalChatCompletion();

  const { message, finish_reason } = completion.choices[0];
  const calls = message.tool_calls ?? [];
  const summary = {
    role: message.role,
    id: completion.id,
    text: message.content ?? '',
    reasoning: message.reasoning ?? message.reasoning_content ?? '',
    tool_calls: calls.map((call) => [call.id, call.function.name, JSON.parse(call.function.arguments)]),
    finish_reason,
    usage: [completion.usage?.prompt_tokens, completion.usage?.completion_tokens],
  };
  return { summary, message: completion };
}

// Reads the stream as many applications do: it trusts the first chunk, and assumes that `choices[0]` exists.
async function openaiChatLoop(client, request) {
  const summary = { text: '', reasoning: '', usage: null };
  const chunks = [];
  const calls = [];

  for await (const chunk of await client.chat.completions.create({ ...chatArguments(request), stream: true })) {
    chunks.push(chunk);
    const { delta, finish_reason } = chunk.choices[0];

    summary.text += delta.content ?? '';
    summary.reasoning += delta.reasoning ?? delta.reasoning_content ?? '';
    summary.finish_reason = finish_reason;

    for (const call of delta.tool_calls ?? []) {
      calls[call.index] ??= { id: call.id, name: call.function.name, arguments: '' };
      calls[call.index].arguments += call.function.arguments ?? '';
    }
  }

  summary.id = chunks[0].id;
  summary.role = chunks[0].choices[0].delta.role;
  summary.tool_calls = calls.map((call) => [call.id, call.name, JSON.parse(call.arguments)]);
  return { summary, message: chunks };
}

async function openaiResponses(client, { model, messages, tool }) {
  const stream = client.responses.stream({ model, input: messages, tools: [{ type: 'function', ...tool }] });
  const response = await stream.finalResponse();

  const parts = response.output.flatMap((item) => item.content ?? []);
  const calls = ofType(response.output, 'function_call');
  const summary = {
    // Only message items have a role in this API.
    role: ofType(response.output, 'message')[0]?.role ?? 'assistant',
    id: response.id,
    text: joinField(ofType(parts, 'output_text'), 'text'),
    reasoning: joinField(ofType(parts, 'reasoning_text'), 'text'),
    tool_calls: calls.map((call) => [call.call_id, call.name, JSON.parse(call.arguments)]),
    finish_reason: response.status,
    usage: [response.usage.input_tokens, response.usage.output_tokens],
  };
  return { summary, message: response };
}

function callOpenai(request) {
  const { OpenAI } = require('openai');

  const modes = { chat: openaiChat, 'chat-loop': openaiChatLoop, responses: openaiResponses };
  const client = new OpenAI({ apiKey, baseURL: `${request.url}/v1` });
  return modes[request.mode](client, request);
}

async function callAnthropic({ url, model, messages, tool }) {
  const { Anthropic } = require('@anthropic-ai/sdk');

  const client = new Anthropic({ apiKey, baseURL: url });
  const tools = [{ name: tool.name, input_schema: tool.parameters }];
  const message = await client.messages.stream({ model, messages, tools, max_tokens: 100 }).finalMessage();

  const summary = {
    role: message.role,
    id: message.id,
    text: joinField(message.content, 'text'),
    reasoning: joinField(message.content, 'thinking'),
    tool_calls: ofType(message.content, 'tool_use').map((block) => [block.id, block.name, block.input]),
    finish_reason: message.stop_reason,
    usage: [message.usage.input_tokens, message.usage.output_tokens],
  };
  return { summary, message };
}

function langchainModel({ mode, url, model }) {
  const { ChatAnthropic } = require('@langchain/anthropic');
  const { ChatOpenAI } = require('@langchain/openai');

  if (mode === 'messages') {
    return new ChatAnthropic({ model, apiKey, anthropicApiUrl: url });
  }

  const configuration = { baseURL: `${url}/v1` };
  return new ChatOpenAI({ model, apiKey, configuration, useResponsesApi: mode === 'responses' });
}

async function callLangchain(request) {
  const model = langchainModel(request).bindTools([{ type: 'function', function: request.tool }]);

  let message;
  for await (const chunk of await model.stream(request.messages)) {
    message = message ? message.concat(chunk) : chunk;
  }

  const metadata = { ...message.additional_kwargs, ...message.response_metadata };
  const summary = {
    role: message.type === 'ai' ? 'assistant' : message.type,
    id: message.id,
    text: message.text,
    reasoning: metadata.reasoning_content ?? joinField(message.contentBlocks, 'reasoning'),
    tool_calls: (message.tool_calls ?? []).map((call) => [call.id, call.name, call.args]),
    finish_reason: metadata.finish_reason ?? metadata.stop_reason ?? metadata.status,
    usage: [message.usage_metadata?.input_tokens, message.usage_metadata?.output_tokens],
  };
  return { summary, message };
}

function vercelModel({ mode, url, model }) {
  const settings = { apiKey, baseURL: `${url}/v1` };

  switch (mode) {
    case 'chat':
      return require('@ai-sdk/openai').createOpenAI(settings).chat(model);
    case 'chat-compatible':
      return require('@ai-sdk/openai-compatible').createOpenAICompatible({ ...settings, name: 'engine' })(model);
    case 'responses':
      return require('@ai-sdk/openai').createOpenAI(settings).responses(model);
    case 'messages':
      return require('@ai-sdk/anthropic').createAnthropic(settings)(model);
  }
}

async function callVercel(request) {
  const { jsonSchema, streamText } = require('ai');

  const tools = { [request.tool.name]: { inputSchema: jsonSchema(request.tool.parameters) } };
  const result = streamText({ model: vercelModel(request), messages: request.messages, tools });

  // This SDK reports errors as stream parts instead of throwing them.
  for await (const part of result.fullStream) {
    if (part.type === 'error') {
      throw part.error;
    }
  }

  const [step] = await result.steps;
  const { content, finishReason, usage, providerMetadata, response } = step;
  // The Responses API has a status instead of a finish reason, and the SDK exposes only its own interpretation.
  const isCompleted = request.mode === 'responses' && ['stop', 'tool-calls'].includes(finishReason);
  const summary = {
    role: response.messages[0]?.role,
    id: response.id,
    text: step.text,
    reasoning: step.reasoningText ?? '',
    tool_calls: step.toolCalls.map((call) => [call.toolCallId, call.toolName, call.input]),
    finish_reason: isCompleted ? 'completed' : step.rawFinishReason,
    usage: [usage.inputTokens, usage.outputTokens],
  };

  const { messages, modelId } = response;
  return { summary, message: { content, finishReason, usage, providerMetadata, messages, modelId } };
}

const libraries = { openai: callOpenai, anthropic: callAnthropic, langchain: callLangchain, vercel: callVercel };
const callLibrary = libraries[process.argv[2]];

readline.createInterface({ input: process.stdin }).on('line', async (line) => {
  const request = JSON.parse(line);

  let reply;
  try {
    reply = await callLibrary(request);
  } catch (error) {
    console.error(error);
    reply = { error: error?.message ?? JSON.stringify(error) };
  }

  process.stdout.write(`${JSON.stringify({ id: request.id, ...reply })}\n`);
});
