"""The OpenAPI description keeps the rules that generators need. tests/clients/generated runs real ones."""

import re
from collections import Counter
from pathlib import Path

import yaml

DESCRIPTION = Path(__file__).parents[5] / "src/rest/openapi.yaml"
DOCUMENT = yaml.safe_load(DESCRIPTION.read_text())
COMPONENTS = DOCUMENT["components"]


def objects(value, place="#"):
    """Yields each object in a part of the description with its place, and follows references."""
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from objects(item, f"{place}/{index}")
    if not isinstance(value, dict):
        return
    yield place, value
    for name, item in value.items():
        yield from objects(item, f"{place}/{name}")
    if "$ref" in value:
        target = DOCUMENT
        for name in value["$ref"].split("/")[1:]:
            target = target[name]
        yield from objects(target, value["$ref"])


def optional_properties_of_requests():
    """Yields each one's place and schema."""
    for place, schema in objects(COMPONENTS["requestBodies"]):
        for name, child in schema.get("properties", {}).items():
            if name not in schema.get("required", []):
                yield f"{place}/{name}", child


def test_each_reference_names_a_whole_component():
    for place, value in objects(DOCUMENT):
        if "$ref" in value:
            assert re.fullmatch(r"#/components/\w+/\w+", value["$ref"]), place


def test_no_two_components_share_a_name():
    """Generators make a type of each, and change the case of its first letter."""
    counts = Counter(name.lower() for kind in COMPONENTS.values() for name in kind)
    assert [name for name, count in counts.items() if count > 1] == []


def test_each_integer_has_a_format_that_holds_its_values():
    for place, schema in objects(COMPONENTS):
        if schema.get("type") == "integer":
            assert schema.get("format") in ("int32", "int64"), place
            bits = int(schema["format"].removeprefix("int"))
            assert schema.get("maximum", 0) < 2 ** (bits - 1), place


def test_each_body_is_required():
    for name, body in COMPONENTS["requestBodies"].items():
        assert body.get("required"), name


def test_no_body_has_a_default_or_a_union():
    for place, schema in objects(COMPONENTS["requestBodies"]):
        assert not schema.keys() & {"default", "anyOf", "oneOf"}, place


def test_an_optional_list_or_map_is_not_sent_empty():
    for place, schema in optional_properties_of_requests():
        if schema.get("type") in ("array", "object"):
            assert schema.get("nullable") or schema.get("x-nullable"), place


def test_a_change_of_a_subscription_has_no_null_that_its_caller_did_not_set():
    properties = COMPONENTS["schemas"]["SubscriptionChanges"]["properties"]
    for name, schema in properties.items():
        assert not schema.get("nullable") or schema.get("x-omitempty"), name


def test_a_change_of_a_subscription_has_the_same_settings_as_its_creation():
    """The two are written out, because generators refuse references into another schema."""
    settings = {}
    for name, schema in COMPONENTS["schemas"]["SubscriptionSettings"][
        "properties"
    ].items():
        settings[name] = {
            key: value for key, value in schema.items() if key != "description"
        }
    del settings["from"]
    settings["groups"]["x-nullable"] = True
    assert COMPONENTS["schemas"]["SubscriptionChanges"]["properties"] == settings
