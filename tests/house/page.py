#!/usr/bin/env python3
"""Checks the files of the live page without a browser: what they refer to exists, all is used, nothing is unsafe.

Usage: page.py ROOT
"""

import pathlib
import re
import sys

# Text that becomes markup or code, and styles in the markup, which the Content-Security-Policy forbids.
UNSAFE = re.compile(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(|new Function"
                    r"|\bstyle=|['\"]style['\"]|\son\w+=\"|javascript:")
# An outside address. The names of XML namespaces are never asked for.
OUTSIDE = re.compile(r"(?<!:)//[\w.-]+\.\w+|https?://(?!www\.w3\.org/2000/svg)")
IMPORT = re.compile(r"import \{([^}]+)\} from '\./([^']+)'")
EXPORT = re.compile(r"^export (?:async )?(?:function|const|class) (\w+)", re.MULTILINE)

complaints = []


def imports_of(name, text):
    folder = pathlib.PurePath(name).parent
    return [(words, str(folder / module)) for words, module in IMPORT.findall(text)]


def check_modules(texts):
    """Every import has its export, every export an import."""
    exports = {(name, word) for name, text in texts.items() for word in EXPORT.findall(text)}
    imports = set()
    for name, text in texts.items():
        for words, module in imports_of(name, text):
            for word in re.findall(r"\w+", words):
                imports.add((module, word))
                if (module, word) not in exports:
                    complaints.append(f"{name}: {module} does not export {word}")
                if len(re.findall(rf"\b{word}\b", text)) < 2:
                    complaints.append(f"{name}: imports {word} and does not use it")
    complaints.extend(f"{module}: nobody imports {word}" for module, word in sorted(exports - imports))


def check_ids(markup, texts):
    """Every element that a module looks for is in the page."""
    ids = set(re.findall(r'\sid="([^"]+)"', markup))
    for name, text in texts.items():
        for wanted in re.findall(r"\bfind\('([^']+)'\)", text):
            if wanted not in ids:
                complaints.append(f'{name}: index.html has no element with the id "{wanted}"')


def check_files(folder, texts):
    """Every file is reached from index.html, and every file that is named exists."""
    reached, ahead = set(), ["index.html"]
    while ahead:
        name = ahead.pop()
        if name in reached:
            continue
        reached.add(name)
        if not (folder / name).is_file():
            complaints.append(f"{name} is missing")
            continue
        text = texts[name]
        ahead += re.findall(r'(?:href|src)="([^"#]+)"', text) if name.endswith(".html") else []
        ahead += [module for _, module in imports_of(name, text)]
    complaints.extend(f"{name}: nothing refers to it" for name in sorted(set(texts) - reached))


def check_embedding(build, texts):
    """The daemon serves the files that CMake embeds."""
    listed = re.search(r"^set\(page\n([^)]*)\)", build.read_text(), re.MULTILINE)[1].split()
    complaints.extend(f"{name}: add it to the list `page` in {build}" for name in sorted(set(texts) - set(listed)))


def main():
    folder = pathlib.Path(sys.argv[1]) / "daemon/web/page"
    texts = {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*.*")}
    check_embedding(folder.parent / "CMakeLists.txt", texts)
    modules = {name: text for name, text in texts.items() if name.endswith(".js")}
    check_files(folder, texts)
    check_modules(modules)
    check_ids(texts["index.html"], modules)
    for name, text in texts.items():
        for number, line in enumerate(text.splitlines(), 1):
            for what, pattern in (("unsafe", UNSAFE), ("an outside address", OUTSIDE)):
                if pattern.search(line):
                    complaints.append(f"{name}:{number}: {what}: {line.strip()}")
    print("\n".join(complaints + [f"{len(texts)} files looked at, {len(complaints)} complaints"]))
    return 1 if complaints or len(modules) < 10 else 0


if __name__ == "__main__":
    sys.exit(main())
