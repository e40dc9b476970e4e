"""Images in the bodies of all APIs: where they stand in the prompt, and one clear line for each that is unusable."""

import base64
import io
import json

import pytest
from PIL import Image

from mesh.errors import RequestError
from mesh.protocol.limits import MAX_IMAGE_BYTES, MAX_IMAGES
from mesh.protocol.modelfile import Modelfile
from mesh.protocol.options import generate_request
from tests.support.http.scripted import ScriptedJob, write_tokenizer

PAD, START, END = "<|image_pad|>", "<|vision_start|>", "<|vision_end|>"
#: As Qwen's, but it shows the images of users only.
TEMPLATE = (
    "{% for m in messages %}[{{ m.role }}]{% if m.content is string %}{{ m.content }}{% else %}{% for p in m.content %}"
    "{% if p.type == 'text' %}{{ p.text }}{% elif m.role == 'user' %}" + START + PAD + END + "{% endif %}"
    "{% endfor %}{% endif %}{% endfor %}"
)


def file_of(width=56, height=56, kind="PNG", mode="RGB", **options):
    Image.new(mode, (width, height)).save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


def encoded(file):
    return base64.b64encode(file).decode()


def part(url):
    return {"type": "image_url", "image_url": {"url": url if isinstance(url, str) else f"data:;base64,{encoded(url)}"}}


def block(file):
    return {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": encoded(file)}}


def text(words):
    return {"type": "text", "text": words}


def shown(rows):
    return START + PAD * rows + END


def seeing(folder, template=TEMPLATE, processor="{}"):
    write_tokenizer(folder, template, special=(PAD, START, END))
    (folder / "config.json").write_text(json.dumps({"model_type": "qwen2_vl", "vision_config": {"depth": 1}}))
    (folder / "preprocessor_config.json").write_text(processor)
    return folder


SQUARE, WIDE = file_of(), file_of(84, 56, "JPEG")


@pytest.fixture
def job(tmp_path):
    return ScriptedJob(seeing(tmp_path), "ok")


async def chat(job, *parts):
    return await job.post("/v1/chat/completions", messages=[{"role": "user", "content": list(parts)}])


async def test_images_stand_where_their_parts_do_and_count_as_tokens(job):
    answer = await chat(job, text("ä"), text("b"), part(SQUARE), part(WIDE), text("c"))
    assert job.prompt == f"[user]ä\nb{shown(4)}{shown(6)}c"
    assert answer.json()["usage"]["prompt_tokens"] == len(job.started.tokens)
    first, second = job.started.images
    assert (first.image_file, first.columns, second.image_file, second.columns) == (SQUARE, 2, WIDE, 3)
    assert job.text.decode(job.started.tokens[second.start - 1 : second.end + 1]) == shown(6)
    assert first.digest != second.digest


async def test_the_image_that_a_tool_returns_is_shown_though_the_template_would_drop_it(job):
    call = {"type": "tool_use", "id": "c1", "name": "shot", "input": {}}
    result = {"type": "tool_result", "tool_use_id": "c1", "content": [text("taken"), block(WIDE)]}
    turns = [("user", [block(SQUARE), text("go")]), ("assistant", [call]), ("user", [result])]
    await job.post("/v1/messages", max_tokens=5, messages=[{"role": role, "content": it} for role, it in turns])
    assert job.prompt.startswith(f"[user]{shown(4)}go")
    assert f"taken{shown(6)}" in job.prompt
    output = [{"type": "input_image", "image_url": part(WIDE)["image_url"]["url"]}]
    items = [
        {"type": "function_call", "call_id": "c1", "name": "shot", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "c1", "output": output},
    ]
    await job.post("/v1/responses", input=items)
    assert [image.image_file for image in job.started.images] == [WIDE]


async def test_ollamas_images_come_before_the_text_and_need_none(job):
    await job.post("/api/chat", messages=[{"role": "user", "content": "x", "images": [encoded(WIDE), encoded(SQUARE)]}])
    assert job.prompt == f"[user]{shown(6)}{shown(4)}x"
    await job.post("/api/generate", images=[base64.encodebytes(SQUARE).decode().rstrip("=\n")])
    assert job.prompt == f"[user]{shown(4)}"
    assert "raw is not supported" in (await job.post("/api/generate", images=[encoded(SQUARE)], raw=True)).text


async def test_a_template_without_image_parts_gets_the_models_own_tokens(tmp_path):
    job = ScriptedJob(seeing(tmp_path, "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}"), "ok")
    await chat(job, part(SQUARE), text("x"))
    assert job.prompt == f"[user]{shown(4)}x"


async def test_a_photo_is_turned_upright_and_other_formats_and_modes_are_read(job):
    exif = Image.Exif()
    exif[0x0112] = 6
    files = [file_of(84, 56, "JPEG", exif=exif), file_of(kind="WEBP", mode="RGBA"), file_of(84, 56, "GIF", "P")]
    await chat(job, *map(part, files))
    assert [image.columns for image in job.started.images] == [2, 2, 3]


@pytest.mark.parametrize(
    ("parts", "words"),
    [
        (lambda: [part("https://images.invalid/cat.png")], "the peer fetches no URL"),
        (lambda: [part("file:cat.png")], "the peer fetches no URL"),
        (lambda: [{"type": "input_image", "file_id": "file-1"}], "send the image itself"),
        (lambda: [part("data:image/png;base64,@@")], "not valid base64"),
        (lambda: [part(SQUARE), part(b"")], "image 2 of the prompt: it is no PNG, JPEG, WebP or GIF file"),
        (lambda: [part(file_of(kind="TIFF"))], "it is no PNG"),
        (lambda: [part(file_of(300, 300, "JPEG")[:-200])], "its file is damaged"),
        (lambda: [part(file_of(6000, 6000, mode="1"))], "it has 6000 x 6000, more than 33,554,432 pixels"),
        (lambda: [part(file_of(500, 2))], "more than 200 times the other"),
        (lambda: [part(SQUARE)] * (MAX_IMAGES + 1), "101 images: the most is 100"),
        (lambda: [part(file_of(980, 980, mode="1"))] * 7, "context_length_exceeded"),
        (lambda: [part(SQUARE), text(PAD)], f"cannot have {PAD} in its text"),
        (lambda: [{"type": "input_audio"}], "only text and images are supported, not input_audio"),
    ],
)
async def test_an_unusable_image_gets_one_line(job, parts, words):
    answer = await chat(job, *parts())
    assert (answer.status_code, job.started) == (400, None)
    assert words in answer.text


async def test_anthropics_url_source_is_refused(job):
    image = {"type": "image", "source": {"type": "url", "url": "https://images.invalid/cat.png"}}
    assert "fetches no URL" in (await job.post("/v1/messages", messages=[{"role": "user", "content": [image]}])).text


async def test_a_model_without_an_encoder_says_what_works(tmp_path):
    answer = await chat(ScriptedJob(write_tokenizer(tmp_path)), part(SQUARE))
    assert "reads only text: for images serve a GGUF file with its mmproj" in answer.text
    assert "with its mmproj beside it" in answer.text


async def test_damaged_settings_of_the_image_processor_refuse_only_images(tmp_path):
    job = ScriptedJob(seeing(tmp_path, processor='{"patch_size": 0}'))
    assert "settings for images are damaged (patch_size is 0" in (await chat(job, part(SQUARE))).text
    assert (await chat(job, text("Hi"))).status_code == 200


def request_with(file):
    return generate_request("job", [{"role": "user", "content": [{"type": "image", "image": file}]}], {})


def test_the_python_client_reads_only_paths_and_refuses_large_files(tmp_path):
    for file, words in (("cat.png", "bytes or a pathlib.Path"), (tmp_path / "none", "cannot be read")):
        with pytest.raises(RequestError, match=words):
            request_with(file)
    with pytest.raises(RequestError, match="at most 6 MiB"):
        request_with(bytes(MAX_IMAGE_BYTES + 1))


async def test_a_question_keeps_its_image_in_a_modelfiles_template_while_a_later_image_is_dropped(tmp_path):
    job = ScriptedJob(seeing(tmp_path), context=200)
    job.modelfile = Modelfile(template="{{ range .Messages }}({{ .Content }}){{ end }}")
    messages = [
        {"role": "user", "content": "What?", "images": [encoded(SQUARE)]},
        {"role": "assistant", "content": "x" * 300, "images": [encoded(WIDE)]},
        {"role": "assistant", "content": "A"},
    ]
    assert (await job.post("/api/chat", messages=messages)).is_success
    assert job.prompt == f"({shown(4)}What?)(A)"
    assert [image.image_file for image in job.started.images] == [SQUARE]
