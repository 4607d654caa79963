// Folds the sidebar, which the theme shows with all its pages. Without scripts, it stays unfolded.
document.addEventListener("DOMContentLoaded", () => {
  for (const caption of document.querySelectorAll(".sidebar-tree > .caption")) {
    const pages = caption.nextElementSibling;
    const group = document.createElement("details");
    const summary = document.createElement("summary");
    summary.textContent = caption.textContent;
    group.open = pages.classList.contains("current");
    caption.replaceWith(group);
    group.append(summary, pages);
  }
  // The index belongs to no group.
  if (!document.querySelector(".sidebar-tree details[open]")) {
    document.querySelector(".sidebar-tree details").open = true;
  }

  // site.css shows this copy of the page's sections where the window has no room for the theme's own list.
  const sections = document.createElement("ul");
  sections.className = "page-sections";
  for (const link of document.querySelectorAll(".toc-tree > ul > li > ul > li > a")) {
    sections.appendChild(document.createElement("li")).append(link.cloneNode(true));
  }
  document.querySelector(".sidebar-tree .current-page > a")?.after(sections);
});
